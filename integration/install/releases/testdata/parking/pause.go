package main

import "github.com/watermill-idempotency/idempotency"

func init() {
	middlewareOptions = append(middlewareOptions, idempotency.WithPause())
}
