// Package sdktest has response types for calls, whose unexported fields belong to another package
// than the handler.
package sdktest

import (
	"errors"
	"math/big"
	"net/http"
	"time"
)

// Charge combines the bookkeeping of the SDKs of Stripe, Google, Stainless and AWS.
type Charge struct {
	APIResource
	noSmithyDocumentSerde

	ID string

	// Expanded is data, although JSON skips it.
	Expanded string `json:"-"`

	ServerResponse  struct{ HTTPStatusCode int } `json:"-"`
	ForceSendFields []string                     `json:"-"`
	JSON            struct{ raw string }         `json:"-"`
	ResultMetadata  struct{ values map[any]any }

	receivedAt time.Time
}

// APIResource is what Stripe embeds in each of its types.
type APIResource struct {
	LastResponse *struct{ Header http.Header } `json:"-"`
}

type noSmithyDocumentSerde struct{}

// NewCharge returns a charge with all its bookkeeping set.
func NewCharge() *Charge {
	c := &Charge{ID: "ch_1", ForceSendFields: []string{"ID"}, receivedAt: time.Now()}
	c.noSmithyDocumentSerde = noSmithyDocumentSerde{}
	c.LastResponse = &struct{ Header http.Header }{}
	c.ServerResponse.HTTPStatusCode = http.StatusOK
	c.JSON.raw = "{}"
	c.ResultMetadata.values = map[any]any{"request": 1}
	return c
}

// Error is like Stripe's, whose client adds a more specific form of the error.
type Error struct {
	Code string
	Err  error `json:"-"`
}

// NewError returns an error as the client does.
func NewError(code string) *Error {
	return &Error{Code: code, Err: errors.New("card error")}
}

func (e *Error) Error() string {
	return e.Code
}

// Order hides a [Receipt] from the check of types.
type Order struct{ Receipt *Receipt }

// Receipt has data that only a method reveals.
type Receipt struct {
	Charge   string
	declined bool
}

// Decline returns the receipt of a declined payment.
func Decline() *Receipt {
	return &Receipt{declined: true}
}

// IsPaid reports whether the payment went through.
func (r Receipt) IsPaid() bool {
	return !r.declined
}

// Money has no exported fields, and no methods for JSON.
type Money struct {
	cents int //nolint:unused // Only its declaration matters.
}

// Decimal has several representations of each number.
type Decimal struct{ units, scale int64 }

// NewDecimal returns units/scale.
func NewDecimal(units, scale int64) *Decimal {
	return &Decimal{units, scale}
}

// Equal reports whether two decimals are the same number.
func (d *Decimal) Equal(other Decimal) bool {
	return d.units*other.scale == other.units*d.scale
}

// String returns the number with one decimal.
func (d *Decimal) String() string {
	return big.NewRat(d.units, d.scale).FloatString(1)
}

// MarshalText implements [encoding.TextMarshaler].
func (d *Decimal) MarshalText() ([]byte, error) {
	return big.NewRat(d.units, d.scale).MarshalText()
}

// UnmarshalText implements [encoding.TextUnmarshaler].
func (d *Decimal) UnmarshalText(text []byte) error {
	var number big.Rat
	err := number.UnmarshalText(text)
	d.units, d.scale = number.Num().Int64(), number.Denom().Int64()
	return err
}
