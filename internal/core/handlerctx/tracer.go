package handlerctx

// Tracer is told how a handler uses its transaction. Its methods run on the goroutine that is using
// the transaction. The Context's lock may be held, so they must not call anything that takes it,
// including Done.
type Tracer interface {
	// TxTaken is called when the handler gets the transaction to run statements on it.
	TxTaken(c *Context)

	// TxUsed is called when the handler relies on the transaction in some other way, such as
	// through [AfterCommit].
	TxUsed(c *Context)

	// TxMissed is called when one of the handler's queries has run without its context, or on a
	// connection or transaction that was taken from the pool without it. location is the file and line
	// in the user's code, or empty if that code is the caller.
	TxMissed(c *Context, location string)
}
