package main

func init() {
	hasOutbox["sqlite"] = true
}
