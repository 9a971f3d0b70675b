package main

import (
	"context"
	"database/sql"
	"errors"
	"net/http"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency"
)

const (
	callTimeout = 2 * time.Second

	// repeatWindow is how long a call may be repeated if its outcome is unknown. For charges, it
	// mustn't be longer than the provider remembers idempotency keys.
	repeatWindow = 24 * time.Hour

	// crashingOrder makes each handler simulate one crash between the call and the commit.
	crashingOrder = "O-5"
)

// providerCall is a call to the provider that takes an order ID and returns a receipt.
type providerCall = idempotency.Call[string, receipt]

type receipt struct {
	ID string
}

// captureCall returns the call that charges an order. It's only safe to repeat if the provider can
// recognize the repeat by its idempotency key.
func (s *shop) captureCall() providerCall {
	call := providerCall{Name: "capture", Do: s.post(chargePath), Timeout: callTimeout}
	if s.sendsKeys {
		call.Repeat = repeatWindow
	}
	return call
}

// confirmCall returns the call that sends the confirmation email. It allows repeats even without
// idempotency keys, so a lost response can lead to a duplicate email.
func (s *shop) confirmCall() providerCall {
	return providerCall{Name: "confirm", Do: s.post(mailPath), Timeout: callTimeout, Repeat: repeatWindow}
}

// handler returns a handler that makes the call for each order and stores the receipt.
func (s *shop) handler(db *sql.DB, call providerCall) message.NoPublishHandlerFunc {
	hasCrashed := false

	return func(msg *message.Message) error {
		ctx := msg.Context()
		order := string(msg.Payload)

		response, err := s.callProvider(ctx, call, order)
		if err != nil {
			return err
		}

		const insertReceipt = "insert into receipt values (?, ?, ?) on conflict do nothing"
		if _, err := db.ExecContext(ctx, insertReceipt, call.Name, order, response.ID); err != nil {
			return err
		}

		if order == crashingOrder && !hasCrashed {
			hasCrashed = true
			return errors.New("crash")
		}
		return nil
	}
}

// callProvider makes the call either through Call.Once or, for comparison, directly.
func (s *shop) callProvider(ctx context.Context, call providerCall, order string) (receipt, error) {
	// Using the order ID as the operation key also covers an order that's published as two events.
	key := order
	if s.usesOnce {
		return call.Once(ctx, key, order)
	}

	ctx, cancel := context.WithTimeout(ctx, call.Timeout)
	defer cancel()
	return call.Do(ctx, key, order)
}

// post returns a function for Call.Do that posts an order to one of the provider's endpoints.
func (s *shop) post(path string) func(ctx context.Context, key, order string) (receipt, error) {
	return func(ctx context.Context, key, order string) (receipt, error) {
		req, err := http.NewRequestWithContext(ctx, http.MethodPost, s.providerURL+path+order, nil)
		if err != nil {
			return receipt{}, err
		}

		// Only set this header if your provider honors it, because net/http takes it as permission
		// to resend the request.
		if s.sendsKeys {
			req.Header.Set("Idempotency-Key", key)
		}

		res, err := http.DefaultClient.Do(req)
		if err != nil {
			return receipt{}, err
		}
		defer func() { _ = res.Body.Close() }()

		if res.StatusCode != http.StatusOK {
			return receipt{}, errors.New(res.Status)
		}
		return receipt{ID: path + order}, nil
	}
}
