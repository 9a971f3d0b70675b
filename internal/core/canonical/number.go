package canonical

import (
	"bytes"
	"math"
	"slices"
	"strconv"
)

// zeroPadding is the longest run of trailing zeros that a canonical integer can have. An integer
// with more is written with an exponent, so that 1e999999999 stays short.
const zeroPadding = "000000000"

// number holds the parts of a JSON number as they were written. The digits are kept as text so that
// nothing is rounded.
type number struct {
	isNegative bool
	integer    []byte // The digits before the decimal point.
	fraction   []byte // The digits after the decimal point, if any.
	exponent   int64
}

// scanNumber scans a number and replaces it with its canonical form.
func (r *rewriter) scanNumber(start int) int {
	if start == invalid {
		return invalid
	}

	var num number
	pos := start

	if r.peek(pos) == '-' {
		num.isNegative = true
		pos++
	}

	num.integer, pos = r.scanDigits(pos)
	hasLeadingZero := len(num.integer) > 1 && num.integer[0] == '0'
	if len(num.integer) == 0 || hasLeadingZero {
		return invalid
	}

	if r.peek(pos) == '.' {
		num.fraction, pos = r.scanDigits(pos + 1)
		if len(num.fraction) == 0 {
			return invalid
		}
	}

	if c := r.peek(pos); c == 'e' || c == 'E' {
		num.exponent, pos = r.scanExponent(pos + 1)
		if pos == invalid {
			return invalid
		}
	} else if !num.mayHaveExtraZeros() {
		return pos // The number is already canonical.
	}

	r.drop(start, pos)
	r.writeNumber(&num)
	return pos
}

// scanDigits scans a run of zero or more digits.
func (r *rewriter) scanDigits(start int) (digits []byte, end int) {
	end = start
	for isDigit(r.peek(end)) {
		end++
	}
	return r.in[start:end], end
}

func isDigit(c byte) bool {
	return '0' <= c && c <= '9'
}

// scanExponent scans the signed integer that follows an "e". An exponent that doesn't fit in 32
// bits is treated as a syntax error.
func (r *rewriter) scanExponent(start int) (exponent int64, end int) {
	pos := start
	if c := r.peek(pos); c == '+' || c == '-' {
		pos++
	}
	_, end = r.scanDigits(pos)

	exponent, err := strconv.ParseInt(string(r.in[start:end]), 10, 32)
	if err != nil {
		return 0, invalid
	}
	return exponent, end
}

// mayHaveExtraZeros reports whether the digits start or end with zeros that the canonical form
// might remove.
func (n *number) mayHaveExtraZeros() bool {
	if n.integer[0] == '0' {
		return true
	}
	if len(n.fraction) > 0 {
		return endsWithZero(n.fraction)
	}
	return len(n.integer) > len(zeroPadding) && endsWithZero(n.integer)
}

func endsWithZero(digits []byte) bool {
	return digits[len(digits)-1] == '0'
}

// writeNumber reduces n to its significant digits and a power of ten, and appends the result to the
// output.
func (r *rewriter) writeNumber(n *number) {
	digits := make([]byte, 0, 32) // A constant capacity keeps typical numbers on the stack.
	digits = slices.Grow(digits, len(n.integer)+len(n.fraction))
	digits = append(digits, n.integer...)
	digits = append(digits, n.fraction...)
	digits = bytes.TrimLeft(digits, "0")
	if len(digits) == 0 {
		r.out = append(r.out, '0') // Negative zero loses its sign.
		return
	}

	significant := bytes.TrimRight(digits, "0")
	trailingZeros := len(digits) - len(significant)
	exponent := n.exponent + int64(trailingZeros-len(n.fraction))
	if exponent < math.MinInt32 || exponent > math.MaxInt32 {
		r.hasHugeExponent = true
	}

	if n.isNegative {
		r.out = append(r.out, '-')
	}
	r.out = appendDecimal(r.out, significant, exponent)
}

// appendDecimal appends the value digits × 10^exponent to out.
func appendDecimal(out, digits []byte, exponent int64) []byte {
	point := int64(len(digits)) + exponent

	switch {
	case 0 <= exponent && exponent <= int64(len(zeroPadding)):
		// An integer, such as 1200.
		out = append(out, digits...)
		return append(out, zeroPadding[:exponent]...)

	case exponent < 0 && point > 0:
		// The decimal point falls between two digits, as in 1.2.
		out = append(out, digits[:point]...)
		out = append(out, '.')
		return append(out, digits[point:]...)

	default:
		// The number is less than 1 or has too many zeros, as in 12e-2 or 12e10.
		out = append(out, digits...)
		out = append(out, 'e')
		return strconv.AppendInt(out, exponent, 10)
	}
}
