package web

import (
	"errors"
	"maps"
	"net/http"
	"net/url"
	"strconv"

	"github.com/watermill-idempotency/idempotency/operator/internal/change"
	"github.com/watermill-idempotency/idempotency/operator/internal/report"
)

// view is the web UI's response to a request, and the data for its template.
type view struct {
	permissions

	Title    string
	Database string

	// Search is the text in the search box.
	Search string

	// Notice reports the outcome of the user's last action.
	Notice string

	// Refreshes is true for the overview, and for a page whose retry can't start yet.
	Refreshes bool

	// AwaitsRetry is true if the page should reload quickly until the user's retry has finished.
	AwaitsRetry bool

	// Found is the result of a lookup.
	Found *report.Result

	// Status is the overview. For a lookup, it holds just the lookup's lists, which the template
	// renders the same way.
	Status *report.Status

	// Confirm is a change that is waiting for the user's confirmation.
	Confirm *change.Change

	// IsAnswerRejected is true if Confirm is being shown again because of a problem with the user's
	// answer.
	IsAnswerRejected bool

	// CorrectionForm is set if Confirm is a correction.
	CorrectionForm *correctionForm

	// Message and Detail make up an error page.
	Message string
	Detail  string

	statusCode int

	// redirectTo, if set, is where to send the browser instead of rendering a page.
	redirectTo string

	// refusal is the error, if any, that kept a change from being made.
	refusal error

	// query is set only together with Status.
	query url.Values
}

func newView(statusCode int) view {
	return view{Title: "Idempotency", statusCode: statusCode}
}

func confirmationView(statusCode int, prepared *change.Change) view {
	v := newView(statusCode)
	v.Confirm = prepared
	return v
}

// redirectToResult sends the browser to the page that shows the effect of a change. The redirect
// keeps a reload from repeating the change.
func redirectToResult(done *change.Change) view {
	return view{statusCode: http.StatusSeeOther, redirectTo: "?" + resultQuery(done).Encode()}
}

func messageView(statusCode int, message, detail string) view {
	v := newView(statusCode)
	v.Message = message
	v.Detail = detail
	return v
}

// errorView explains why a change failed. Unless the change was refused, it may have been committed
// anyway.
func errorView(err error) view {
	if errors.Is(err, change.ErrRefused) {
		return messageView(http.StatusConflict, "This change can't be made.", err.Error())
	}

	detail := err.Error() + ". If you submitted the change, it may still have been saved, " +
		"so check before you try again."
	return messageView(http.StatusInternalServerError, "The database didn't confirm the change.", detail)
}

// PageURL returns the URL of another page of the same lists, without the parameters that would
// repeat the notice.
func (v view) PageURL(number int) string {
	query := maps.Clone(v.query)
	for _, name := range []string{paramDone, paramUnverified, paramAttempts, paramSince} {
		query.Del(name)
	}

	query.Set(paramPage, strconv.Itoa(number))
	return "?" + query.Encode()
}
