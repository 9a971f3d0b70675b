package web

import (
	"errors"
	"net/http"
	"net/url"
	"reflect"
	"strconv"

	"github.com/watermill-idempotency/idempotency/operator/internal/change"
	"github.com/watermill-idempotency/idempotency/operator/internal/report"
)

// view is the web UI's response to a request, and the data for its template.
type view struct {
	permissions
	tickets

	Title    string
	Database string

	// Search is the text in the search box.
	Search string

	// Notice reports the outcome of the user's last action, and NoticeLink may follow it.
	Notice     string
	NoticeLink link

	// Problem says why the user's last action wasn't carried out. The page opens with it.
	Problem string

	// Unsaved has what the user entered, if it's neither saved nor still in the page's form.
	Unsaved []enteredField

	// NextQuery is what a refresh or a reload should ask for. It's empty unless that differs from the
	// page's own query.
	NextQuery string

	// Refreshes is true for the overview, and for a page whose retry or resent message has to wait.
	Refreshes bool

	// AwaitsRetry is true if the page should reload quickly until a retry or resend has finished.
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

	// isRefused is true if the target's state kept a change from being made.
	isRefused bool

	// keepsInput is true if the page's form has the text that the user submitted.
	keepsInput bool

	// query is set only together with Status.
	query url.Values
}

func newView(statusCode int) view {
	return view{Title: "Idempotency", statusCode: statusCode}
}

type link struct {
	Text string
	URL  string
}

// confirmationView has an editor if the change is a correction.
func confirmationView(prepared *change.Change) view {
	v := newView(http.StatusOK)
	v.Confirm = prepared
	if prepared.Correction != nil {
		v.CorrectionForm = newCorrectionForm(prepared.Correction)
	}
	return v
}

func (v view) withProblem(statusCode int, text string) view {
	v.statusCode = statusCode
	v.Problem = text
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

// These surround the error of a change that may have been committed anyway.
const (
	unconfirmedText = "The database didn't confirm the change."
	mayBeSavedText  = ". If you submitted the change, it may still have been saved, so check before you try again."
)

// errorView explains why a change failed.
func errorView(err error) view {
	if errors.Is(err, change.ErrRefused) {
		return messageView(http.StatusConflict, "This change can't be made.", err.Error())
	}
	return messageView(http.StatusInternalServerError, unconfirmedText, err.Error()+mayBeSavedText)
}

// PageURL returns the URL of another page of the same lists, which doesn't repeat the notice.
func (v view) PageURL(number int) string {
	query := withoutNotice(v.query)
	query.Set(paramPage, strconv.Itoa(number))
	return "?" + query.Encode()
}

// ListsHaveButtons is true only on the overview. In a lookup, the listed items are merely related to
// the subject, and their buttons could be mistaken for its own.
func (v view) ListsHaveButtons() bool {
	return v.MayChange && v.Found == nil
}

// scopedItem is the data for a template that needs the view as well as its own item.
type scopedItem struct {
	view

	item reflect.Value
}

// Item keeps the item addressable, so that the template can call its pointer methods.
func (s scopedItem) Item() reflect.Value {
	return s.item
}

// With passes an item to another template, which otherwise couldn't reach the view.
func (v view) With(item reflect.Value) scopedItem {
	return scopedItem{view: v, item: item}
}
