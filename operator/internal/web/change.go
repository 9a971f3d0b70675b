package web

import (
	"context"
	"errors"
	"net/http"
	"net/url"
	"time"

	"github.com/watermill-idempotency/idempotency/operator/internal/change"
)

// webSkipTimeout is how long a skip waits for the user to restart a hanging instance. Proxies often
// abort a request after a minute. The page in confirm.html quotes this value.
const webSkipTimeout = 50 * time.Second

// These are the fields of the confirmation forms in the templates.
const (
	fieldAnswer  = "answer"  // A call's response, or a corrected payload.
	fieldTopic   = "topic"   // The corrected topic of an outbox's message.
	fieldSet     = "set"     // The metadata to set, with one NAME=VALUE per line.
	fieldRemove  = "remove"  // The metadata to remove, with one name per line.
	fieldSeen    = "seen"    // The version of the target that the user saw.
	fieldTicket  = "ticket"  // Identifies the form, so that a repeat is recognized. See [tickets].
	fieldAnyway  = "anyway"  // Set if the user insists on an unusual answer.
	fieldPreview = "preview" // Identifies the diff that the user saw.
)

// serveChange makes a change if the request is a POST, and otherwise asks for confirmation. The
// caller has checked the visitor's permissions.
func (ui *webUI) serveChange(r *http.Request, visitor visitor) view {
	ctx := r.Context()
	query := r.URL.Query()
	isSubmitted := r.Method == http.MethodPost

	req := requestFrom(query)
	req.Answer = r.PostFormValue(fieldAnswer)

	prepared, err := change.Prepare(ctx, visitor.writer, req)
	if err != nil {
		if !isSubmitted {
			return errorView(err)
		}
		ui.writer.Log(ctx, visitor.name, req, err)
		return failedChangeView(ctx, visitor, req, err)
	}

	switch {
	case isSubmitted && prepared.Correction != nil:
		return ui.submitCorrection(r, visitor, prepared)
	case isSubmitted:
		return ui.submitChange(r, visitor, req, prepared)
	}

	if err := prepared.LimitToListed(ctx, query.Get(paramListed)); err != nil {
		return failedChangeView(ctx, visitor, req, err)
	}
	return confirmationView(prepared)
}

func requestFrom(query url.Values) change.Request {
	return change.Request{
		ActionName: query.Get(paramAction),
		Owner:      query.Get(paramOwner),
		ID:         query.Get(paramID),
		Edits:      query.Has(paramEdit),
	}
}

// webPauseTimeout is how long a pause waits for the events in progress, and stays below the usual
// timeouts of proxies.
const webPauseTimeout = 10 * time.Second

// submitChange executes and logs a change. req is the request as it was submitted, whereas
// preparing it may have replaced the Owner with the handler's parking name.
func (ui *webUI) submitChange(r *http.Request, visitor visitor, req change.Request, prepared *change.Change) view {
	ctx := r.Context()

	// An empty version would match whatever the target has become.
	if prepared.IsDestructive && r.PostForm.Has(fieldSeen) && r.PostFormValue(fieldSeen) == "" {
		return failedChangeView(ctx, visitor, req, change.ErrStale)
	}

	err := prepared.Execute(ctx, change.Confirmation{
		User:                 visitor.name,
		SeenVersion:          r.PostFormValue(fieldSeen),
		AcceptsUnusualAnswer: r.PostFormValue(fieldAnyway) != "",
		SkipTimeout:          webSkipTimeout,
	})
	ui.writer.Log(ctx, visitor.name, req, err, prepared.LogDetails()...)

	if errors.Is(err, change.ErrBadAnswer) {
		problem := "Nothing was saved, because the response " + prepared.AnswerProblem() + "."
		v := confirmationView(prepared).withProblem(http.StatusUnprocessableEntity, problem)
		v.IsAnswerRejected = true
		v.keepsInput = true
		return v
	}
	if err != nil {
		return failedChangeView(ctx, visitor, req, err)
	}

	// The next page shows whether this has worked, and the CLI explains a failure.
	if req.ActionName == change.PauseName {
		_, _ = ui.writer.EnforcePause(ctx, prepared.Owner, webPauseTimeout)
	}
	return redirectToResult(prepared)
}

// alreadyDoneText allows for a repeat that the audit log doesn't show.
const alreadyDoneText = "The change may already have been made, since that item wasn't found. " +
	"This happens if you confirm twice, or if someone else got there first. " +
	"Search for the item's ID to see who changed it."

// failedChangeView asks for confirmation again if the target has changed since the user saw it, and
// otherwise shows the error. The new form starts from the target's current content, because one
// that kept the user's text would undo the other change with a single click.
func failedChangeView(ctx context.Context, visitor visitor, req change.Request, cause error) view {
	var (
		current *change.Change
		v       view
	)
	err := cause
	if errors.Is(cause, change.ErrStale) {
		req.Answer = ""
		current, err = change.Prepare(ctx, visitor.writer, req)
	}

	switch {
	case errors.Is(err, change.ErrNothingToChange):
		v = messageView(http.StatusConflict, "There's nothing left to change.", alreadyDoneText)
	case err != nil:
		v = errorView(err)
	case current.UsesToken():
		v = confirmationView(current).withProblem(http.StatusConflict,
			"These aren't the events that you saw before, so they haven't been changed. "+
				"If you confirmed twice, the first confirmation may have dealt with those.")
	default:
		v = confirmationView(current).withProblem(http.StatusConflict,
			"This request wasn't carried out, because this item has been updated since you opened the page. "+
				"The page now shows its current state, so review it and try again.")
	}

	v.isRefused = errors.Is(cause, change.ErrRefused)
	return v
}
