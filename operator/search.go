package operator

import (
	"context"
	"slices"
	"strings"
	"unicode/utf8"

	"github.com/watermill-idempotency/idempotency"
)

// found is what the store knows of a text that a person has entered.
type found struct {
	Text string
	// Records are those of the event whose ID is Text.
	Records []*idempotency.Record
	Failed  []failure
	// Calls are those whose ID is Text.
	Calls []call
	// Open has the other items that need a person and contain Text.
	Open *status
}

// search finds events by their ID and calls by "name/key". Of those that need a person, it also finds parts of the ID.
func search(ctx context.Context, s Store, text string, page int) *found {
	f := &found{Text: text, Open: readOpen(ctx, s, page)}
	f.readExact(ctx, s)
	// An ID may end with a space, but most spaces come from pasting.
	if trimmed := strings.TrimSpace(text); trimmed != text && f.isEmpty() {
		f.Text = trimmed
		f.readExact(ctx, s)
	}
	attach(f.Calls, f.Open.allFailed)

	isOther := func(id string) bool { return f.Text != "" && id != f.Text && strings.Contains(id, f.Text) }
	f.Open.UncertainCalls = slices.DeleteFunc(f.Open.UncertainCalls, func(c call) bool { return !isOther(c.String()) })
	f.Open.Failed = slices.DeleteFunc(f.Open.allFailed, func(e failure) bool { return !isOther(e.EventID) })
	f.Open.Unpublished = slices.DeleteFunc(f.Open.Unpublished, func(e idempotency.UnpublishedEvent) bool { return !isOther(e.EventID) })
	return f
}

func (f *found) readExact(ctx context.Context, s Store) {
	if !isStorable(f.Text) {
		return
	}
	f.Open.read(ctx, "the event", func(ctx context.Context) (err error) {
		f.Records, err = s.Find(ctx, f.Text)
		return err
	})
	f.Open.read(ctx, "the event's error", func(ctx context.Context) (err error) {
		f.Failed, _, err = readFailed(ctx, s, f.Text, maxItems)
		// For an empty ID, the store returns all failed events.
		f.Failed = slices.DeleteFunc(f.Failed, func(e failure) bool { return e.EventID != f.Text })
		return err
	})
	f.Open.read(ctx, "the call", func(ctx context.Context) error {
		for i, c := range f.Text {
			// Each slash may be the separator, because the name may contain slashes.
			if c != '/' {
				continue
			}
			record, err := s.LookupCall(ctx, idempotency.CallID{Name: f.Text[:i], Key: f.Text[i+1:]})
			if err != nil {
				return err
			}
			if record != nil {
				f.Calls = append(f.Calls, newCall(*record))
			}
		}
		return nil
	})
}

func (f *found) isEmpty() bool { return len(f.Records)+len(f.Failed)+len(f.Calls) == 0 }

// NotFound explains why nothing was found. It is empty if something was, or may have been missed.
func (f *found) NotFound() string {
	if !f.isEmpty() || len(f.Open.Missing) > 0 {
		return ""
	}
	return notFound
}

// isStorable reports whether databases take the text. They return an error for others.
func isStorable(text string) bool { return utf8.ValidString(text) && !strings.ContainsRune(text, 0) }
