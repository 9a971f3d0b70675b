package web

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"maps"
	"net/http"
	"sync"
	"time"

	"github.com/watermill-idempotency/idempotency/operator/internal/change"
)

// submissionMemory is how long an instance recognizes a form that is submitted again. It outlasts
// the slowest change.
const submissionMemory = 15 * time.Minute

// serveSubmission is [webUI.serveChange] for a POST. After a double tap, the browser shows only the
// second response, so a repeat that finds its work done gets the response to the first submission.
func (ui *webUI) serveSubmission(r *http.Request, visitor visitor) view {
	// Without a version, an equal form could mean a different target.
	if r.PostFormValue(fieldSeen) == "" {
		return ui.serveChange(r, visitor)
	}

	// The second tap aborts the first request, which mustn't leave a change half made or its outcome
	// unknown. A skip only waits for a lock, so the user may give up on it.
	actionName := r.URL.Query().Get(paramAction)
	if actionName != change.SkipName {
		r = r.WithContext(context.WithoutCancel(r.Context()))
	}

	earlier := ui.submissions.find(r, visitor)
	earlier.mu.Lock()
	defer earlier.mu.Unlock()

	v := ui.serveChange(r, visitor)
	if v.redirectTo != "" {
		earlier.redirectTo = v.redirectTo
	}

	// Groups and answered targets outlive their change. Any other target that is still there is a
	// new one with the same ID, which the user has to see.
	outlivesChange := change.Actions[actionName].UsesToken() || r.PostForm.Has(fieldAnswer)
	isDone := errors.Is(v.refusal, change.ErrNothingToChange) || outlivesChange && errors.Is(v.refusal, change.ErrStale)
	if isDone && earlier.redirectTo != "" {
		return view{statusCode: http.StatusSeeOther, redirectTo: earlier.redirectTo}
	}
	return v
}

// submissions remembers the forms that this instance has recently received. The zero value is ready
// to use.
type submissions struct {
	mu       sync.Mutex
	byDigest map[[sha256.Size]byte]*submission
}

type submission struct {
	receivedAt time.Time

	// mu makes a repeat wait for the outcome, and guards redirectTo.
	mu sync.Mutex

	// redirectTo is empty until the change has been made.
	redirectTo string
}

// find returns the same submission whenever a visitor sends the same form.
func (s *submissions) find(r *http.Request, visitor visitor) *submission {
	digest := sha256.Sum256(fmt.Appendf(nil, "%q %q %s", visitor.name, r.URL.RawQuery, r.PostForm.Encode()))

	s.mu.Lock()
	defer s.mu.Unlock()

	if s.byDigest == nil {
		s.byDigest = make(map[[sha256.Size]byte]*submission)
	}
	maps.DeleteFunc(s.byDigest, func(_ [sha256.Size]byte, old *submission) bool {
		return time.Since(old.receivedAt) > submissionMemory
	})

	if s.byDigest[digest] == nil {
		s.byDigest[digest] = &submission{receivedAt: time.Now()}
	}
	return s.byDigest[digest]
}
