package operator

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"strings"

	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/operator/internal/display"
)

// These limits are in bytes. A browser may send six times as many, and package http takes a form of 10 MB.
const (
	maxCorrection       = maxPrintedPayload
	maxCorrectionOnPage = 1 << 20
)

// WithCorrections wraps a [Handler] so that users who can make changes can also edit a parked event's payload. Editing
// is off by default because it lets those users send a handler arbitrary input, and it stays off if you use
// [WithoutPayloads].
//
//	page := operator.WithCorrections(operator.Handler(store, authorise))
//
// The web UI accepts up to 1 MiB of text and shows a diff before saving. The CLI's correct command accepts any payload
// up to 16 MiB and doesn't need this option.
//
// A corrected event keeps its event ID, metadata and place in line, and is retried immediately unless it's waiting
// behind another event. Only the handler that parked it, and that handler's middleware, see the new payload. The
// original payload is kept too, and a redelivery of the original is skipped as a duplicate.
//
// If the message had no event ID, it gets its ID from the corrected payload. You can correct that ID again until the
// handler commits.
func WithCorrections(page http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		page.ServeHTTP(w, r.WithContext(context.WithValue(r.Context(), withCorrections{}, true)))
	})
}

type withCorrections struct{}

// correction replaces the payload that a handler would get.
type correction struct {
	before, after []byte
	limit         int
	// isExact says that the person means the bytes as they are.
	isExact bool
	// Text is what the form shows.
	Text string
}

func readCorrection(ctx context.Context, s Store, c *change) error {
	if err := readParkedEvent(ctx, s, c); err != nil || c.Parked == nil {
		return err
	}
	content, err := innerTable(s).Content(ctx, c.Parked.ID, maxCorrection)
	switch {
	case content == nil:
		return cmp.Or(err, errNothing)
	case content.PayloadBytes > maxCorrection:
		return fmt.Errorf("%w: the stored payload is above the limit of %d MiB; let the handler tolerate its fault", errRefused, maxCorrection>>20)
	}
	c.Correction = &correction{before: content.Payload, after: []byte(c.Answer), limit: maxCorrection}
	if content.Correction != nil {
		c.Correction.before = content.Correction
	}
	return nil
}

func applyCorrection(ctx context.Context, s Store, c *change) (bool, error) {
	return true, innerTable(s).Correct(ctx, parked.Correction{Name: c.Parked.Name, ID: c.Parked.ID, Payload: c.Correction.after, Replaces: c.Correction.before})
}

// check returns what is wrong with the new payload. First, it removes a line break that an editor has added to JSON.
func (c *correction) check() error {
	problem := ""
	if !c.isExact {
		c.after, problem = asMeant(c.after, c.before)
	}
	switch {
	case len(c.after) == 0:
		return fmt.Errorf("%w: the new payload is empty; enter the whole corrected payload", errRefused)
	case len(c.after) > c.limit:
		return fmt.Errorf("%w: the new payload is above the limit of %d MiB; shorten it", errRefused, c.limit>>20)
	case bytes.Equal(c.after, c.before):
		return fmt.Errorf("%w: the new payload is the same as the old one; edit it, or retry the event", errRefused)
	case problem != "":
		return fmt.Errorf("%w: the new payload %s, or use the command correct with --exact if you mean these bytes", errRefused, problem)
	}
	var syntax *json.SyntaxError
	if !c.isExact && json.Valid(c.before) && errors.As(json.Unmarshal(c.after, new(struct{})), &syntax) {
		line := 1 + bytes.Count(c.after[:max(syntax.Offset-1, 0)], []byte("\n"))
		return fmt.Errorf("%w: the old payload is JSON, but the new one is not; correct line %d: %w", errRefused, line, syntax)
	}
	return nil
}

// toForm prepares a correction on the page. Compact JSON is indented for editing, and is compact again when it is saved.
func (c *correction) toForm(isEntered bool) error {
	// A browser would change other bytes, and all line breaks.
	isText := isStorable(string(c.before)) && (json.Valid(c.before) || !bytes.ContainsRune(c.before, '\r'))
	if c.limit = maxCorrectionOnPage; !isText || len(c.before) > c.limit {
		return fmt.Errorf("%w: the page edits only plain text of up to %d MiB; use the command idempotency correct", errRefused, c.limit>>20)
	}
	isCompact := bytes.Equal(display.Compact(c.before), c.before)
	switch {
	case isEntered:
		c.Text = strings.ReplaceAll(string(c.after), "\r\n", "\n")
	case isCompact:
		c.Text = strings.Join(display.PayloadLines(c.before), "\n")
	default:
		c.Text = string(c.before)
	}
	if c.after = []byte(c.Text); isCompact && json.Valid(c.before) {
		c.after = display.Compact(c.after)
	}
	return nil
}

// Preview identifies the difference that the person sees. It is empty if the correction cannot be saved.
func (c *correction) Preview() string {
	if c.check() != nil {
		return ""
	}
	return digest(c.before) + digest(c.after)
}

// Difference returns the changed lines, with a few around them.
func (c *correction) Difference() []display.DiffLine { return display.Diff(c.before, c.after) }

// correct serves the form of a correction, and reports whether it is saved. The form keeps what the person has typed after each error.
func (h *handler) correct(r *http.Request, v *view, user string) (isSaved bool, err error) {
	c, isEntered := v.Confirm, r.Method == http.MethodPost
	if err := c.Correction.toForm(isEntered); err != nil || !isEntered {
		return false, err
	}
	switch err = c.Correction.check(); {
	case r.PostFormValue("seen") != c.Seen():
		err = errChanged
	case err == nil && r.PostFormValue("preview") == c.Correction.Preview():
		err = c.run(r.Context(), h.store, user, c.Seen(), true)
		log(r.Context(), h.store, user, c.Name, c.Of, c.ID, c, err)
		isSaved = err == nil
	}
	if err != nil {
		v.code, v.Notice = http.StatusUnprocessableEntity, sentence(err)
	}
	return isSaved, nil
}

// correct reads the payload from a file, or from the input for "-".
func (c *command) correct(ctx context.Context, of, id, path string) error {
	from := c.in
	switch {
	case path != "-":
		file, err := os.Open(path) //nolint:gosec // Users may name any file.
		if err != nil {
			return fmt.Errorf("%w: %w; name a file with the new payload", errRefused, err)
		}
		defer func() { _ = file.Close() }()
		from = file
	case !c.isSure || from == nil:
		return fmt.Errorf("%w: the standard input cannot bring both the payload and your answer; name a file, so that you see the difference first", errRefused)
	}
	payload, err := io.ReadAll(io.LimitReader(from, maxCorrection+1))
	if err != nil {
		return fmt.Errorf("%w: %w", errRefused, err)
	}
	c.payload = payload
	return c.change(ctx, "correct", of, id, "")
}
