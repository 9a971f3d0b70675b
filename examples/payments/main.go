// Command payments charges orders and sends emails through a provider whose responses sometimes get
// lost, and compares the results with and without Call.Once. The code that uses Call.Once is in
// handler.go.
//
// It doesn't need any servers. The provider runs as a child process, Watermill's GoChannel delivers
// the events, and SQLite stores the receipts.
package main

import (
	"errors"
	"fmt"
	"io"
	"log"
	"os"
	"sync"
)

// events lists the order ID in each event. The producer publishes O-7 twice, with different event
// IDs.
var events = []string{"O-0", "O-1", "O-2", "O-3", "O-4", "O-5", "O-6", "O-7", "O-7", "O-8", "O-9"}

// orderCount is the number of distinct orders in events.
const orderCount = 10

func main() {
	isProviderProcess := len(os.Args) > 1 && os.Args[1] == "provider"
	if isProviderProcess {
		log.Fatal(serveProvider())
	}

	if err := compare(os.Stdout, startProvider); err != nil {
		log.Fatal(err)
	}
}

// compare sends the same events to three differently configured shops, and prints the results.
func compare(out io.Writer, start providerStarter) error {
	plain := &shop{name: "without Once"}
	once := &shop{name: "with Once", usesOnce: true}
	keyed := &shop{name: "with Once and keys", usesOnce: true, sendsKeys: true}
	if err := runConcurrently(start, plain, once, keyed); err != nil {
		return err
	}

	const row = "%-17s %14v %11v %20v\n"
	fmt.Fprintf(out, row, "", plain.name, once.name, keyed.name)
	fmt.Fprintf(out, row, "orders", orderCount, orderCount, orderCount)
	fmt.Fprintf(out, row, "deliveries", len(events), len(events), len(events))
	fmt.Fprintf(out, row, "charges", plain.charges, once.charges, keyed.charges)
	fmt.Fprintf(out, row, "double charges", plain.doubleCharges, once.doubleCharges, keyed.doubleCharges)
	fmt.Fprintf(out, row, "missing charges", plain.missingCharges, once.missingCharges, keyed.missingCharges)
	fmt.Fprintf(out, row, "uncertain charges", plain.uncertainCharges, once.uncertainCharges, keyed.uncertainCharges)
	fmt.Fprintf(out, row, "mails", plain.mails, once.mails, keyed.mails)
	return nil
}

func runConcurrently(start providerStarter, shops ...*shop) error {
	errs := make([]error, len(shops))

	var running sync.WaitGroup
	for i, s := range shops {
		running.Go(func() { errs[i] = s.run(start) })
	}
	running.Wait()

	return errors.Join(errs...)
}
