package web

import (
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"

	"github.com/watermill-idempotency/idempotency/operator/internal/change"
)

const (
	// maxBodyBytes is also package http's default for a form that isn't multipart.
	maxBodyBytes = 10 * change.Mebibyte

	// maxQueryBytes leaves room for the longest IDs or a search for a whole error, even if every
	// byte is escaped. A search sends its text to the database many times.
	maxQueryBytes = 64 << 10
)

// limitBody returns a copy of r whose body fails after [maxBodyBytes].
func limitBody(w http.ResponseWriter, r *http.Request) *http.Request {
	limited := r.WithContext(r.Context())
	if r.Body == nil {
		// A request that didn't come from a server may have no body.
		limited.Body = http.NoBody
	}
	limited.Body = http.MaxBytesReader(w, limited.Body, maxBodyBytes)
	return limited
}

// readForm parses the body of a request from [limitBody]. PostFormValue would swallow an error and
// return an empty form, which confirms a change to whatever its target has become.
func readForm(r *http.Request) error {
	if r.ContentLength > maxBodyBytes {
		return &http.MaxBytesError{Limit: maxBodyBytes}
	}

	// ParseForm leaves the query string alone if Form is set. Somebody else's parameter may be malformed.
	if r.Form == nil {
		r.Form = url.Values{}
	}
	formErr := r.ParseForm()

	// With this much memory, no part goes to a temporary file.
	multipartErr := r.ParseMultipartForm(maxBodyBytes) //nolint:gosec // limitBody has limited the body.
	if errors.Is(multipartErr, http.ErrNotMultipart) {
		multipartErr = nil
	}

	// The user's authorise function may have parsed the form first, but the body repeats its error.
	_, bodyErr := io.Copy(io.Discard, r.Body)
	if errors.Is(bodyErr, http.ErrBodyReadAfterClose) {
		// The user's middleware has read the form and closed the body.
		bodyErr = nil
	}
	return errors.Join(formErr, multipartErr, bodyErr)
}

// unreadableFormView explains an error from [readForm].
func unreadableFormView(err error, req change.Request) view {
	if _, isTooLarge := errors.AsType[*http.MaxBytesError](err); isTooLarge {
		detail := fmt.Sprintf("The form is larger than the limit of %d MiB.", maxBodyBytes/change.Mebibyte)
		if req.IsCorrection() {
			detail += ` Go back and copy your text into a file, then submit it with "` + correctionCommand(req) + `".`
		}
		return messageView(http.StatusRequestEntityTooLarge, "Nothing was changed.", detail)
	}

	return messageView(http.StatusBadRequest, "Nothing was changed.",
		"The form is malformed or didn't arrive completely. Go back and submit it again.")
}

func queryTooLongView() view {
	detail := fmt.Sprintf("Its query string is longer than the limit of %d KiB. Shorten the search text or ID.",
		maxQueryBytes>>10)
	return messageView(http.StatusRequestURITooLong, "This URL is too long.", detail)
}
