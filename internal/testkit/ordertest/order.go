// Package ordertest makes the payloads of benchmarks.
package ordertest

import (
	"fmt"
	"math/rand/v2"
)

// JSON returns an order with enough items to fill size bytes. Its members are not sorted, as with a marshaled struct.
func JSON(number, size int) []byte {
	random := rand.New(rand.NewPCG(uint64(number), 0))
	order := fmt.Appendf(nil, `{"order":%d,"city":"Oslo","items":[`, number)
	for separator := ""; len(order) < size; separator = "," {
		order = fmt.Appendf(order, `%s{"sku":"%016x%016x","name":"Wool gloves, grey, size 8","quantity":%d,"price":{"currency":"EUR","amount":%d.99}}`,
			separator, random.Uint64(), random.Uint64(), random.IntN(9), random.IntN(99))
	}
	return append(order, "]}"...)
}
