package web

import (
	"context"
	"crypto/rand"
	"crypto/sha256"
	"fmt"
	"maps"
	"net/http"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/watermill-idempotency/idempotency/operator/internal/change"
)

// submissionMemory is how long an instance recognizes a form that is submitted again. It outlasts
// the slowest change.
const submissionMemory = 15 * time.Minute

// serveSubmission is [webUI.serveChange] for a POST. Whatever goes wrong, the response has the text
// that the user entered.
func (ui *webUI) serveSubmission(r *http.Request, visitor visitor) view {
	v := ui.submitOnce(r, visitor)
	if !v.keepsInput {
		v.Unsaved = enteredFields(r)
	}
	return v
}

// submitOnce carries out a form at most once, whatever its action. The page's script holds back a
// second tap, but it may be turned off, and an impatient user may try again later. A repeat then
// gets this instance's earlier response or, if another instance had the first request, what the
// audit log says about it.
func (ui *webUI) submitOnce(r *http.Request, visitor visitor) view {
	// Without a ticket, an equal request could be meant to repeat the change.
	if r.PostFormValue(fieldTicket) == "" {
		return ui.serveChange(r, visitor)
	}

	// The second tap aborts the first request, which mustn't leave a change half made or its outcome
	// unknown. A skip only waits for a lock, so the user may give up on it.
	if r.URL.Query().Get(paramAction) != change.SkipName {
		r = r.WithContext(context.WithoutCancel(r.Context()))
	}

	earlier := ui.submissions.find(r, visitor)
	earlier.mu.Lock()
	defer earlier.mu.Unlock()

	if earlier.redirectTo != "" {
		return view{statusCode: http.StatusSeeOther, redirectTo: earlier.redirectTo + "&" + paramRepeated + "=1"}
	}
	if repeat, isRepeat := explainRepeat(r, visitor); isRepeat {
		return repeat
	}

	v := ui.serveChange(r, visitor)
	earlier.redirectTo = v.redirectTo

	// The other instance may have got there first while this one was at work.
	if v.isRefused {
		if repeat, isRepeat := explainRepeat(r, visitor); isRepeat {
			return repeat
		}
	}
	return v
}

// explainRepeat reports whether the visitor has taken the form's action since they got the form. A
// record doesn't say which edit it was about, so the view offers the change again if it can still be
// made.
func explainRepeat(r *http.Request, visitor visitor) (view, bool) {
	req := requestFrom(r.URL.Query())
	_, bookmarkText, _ := strings.Cut(r.PostFormValue(fieldTicket), " ")
	bookmark := change.ParseBookmark(bookmarkText)

	record := bookmark.FindChange(r.Context(), visitor.store, visitor.name, req.ActionName)
	if record == nil {
		return view{}, false
	}
	text := "This request wasn't carried out, because you've already made such a change since you opened the page: " +
		change.AuditSentence(*record) + " If you tapped twice, there's nothing more to do."

	current, err := change.Prepare(r.Context(), visitor.writer, req)
	if err != nil {
		return messageView(http.StatusConflict, "You've already dealt with this item.", text), true
	}
	if bookmark.IsForOtherGroup(r.Context(), visitor.name, current) {
		return view{}, false
	}
	return confirmationView(current).withProblem(http.StatusConflict, text), true
}

// tickets issues the values of one page's [fieldTicket]. A ticket is a random text that tells the
// form from all others, followed by a space and a [change.Bookmark].
type tickets struct {
	// parkingBookmark reads the audit log just once for each parking name.
	parkingBookmark func(name string) change.Bookmark
	changeBookmark  func(c *change.Change) change.Bookmark
}

func newTickets(ctx context.Context, visitor visitor) tickets {
	byName := make(map[string]change.Bookmark)

	return tickets{
		changeBookmark: func(c *change.Change) change.Bookmark { return c.Bookmark(ctx) },
		parkingBookmark: func(name string) change.Bookmark {
			if _, isRead := byName[name]; !isRead {
				byName[name] = change.ParkingBookmark(ctx, visitor.store, name)
			}
			return byName[name]
		},
	}
}

// Ticket is for a confirmation's form.
func (t tickets) Ticket(c *change.Change) string {
	return rand.Text() + " " + t.changeBookmark(c).String()
}

// RetryTicket is for the buttons that retry parked events without a confirmation. eventID is empty
// for several events.
func (t tickets) RetryTicket(name, eventID string) string {
	bookmark := t.parkingBookmark(name)
	bookmark.EventID = eventID
	return rand.Text() + " " + bookmark.String()
}

// enteredField is a field in which the user has entered something.
type enteredField struct {
	Label string
	Text  string
}

func enteredFields(r *http.Request) []enteredField {
	fields := []enteredField{
		{Label: "Topic", Text: r.PostFormValue(fieldTopic)},
		{Label: "Payload or response", Text: r.PostFormValue(fieldAnswer)},
		{Label: "Metadata to set", Text: r.PostFormValue(fieldSet)},
		{Label: "Metadata to remove", Text: r.PostFormValue(fieldRemove)},
	}
	return slices.DeleteFunc(fields, func(field enteredField) bool { return field.Text == "" })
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
