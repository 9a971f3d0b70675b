package main

import (
	"log"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// A terminal shows the log between the lines of the story, so the test records both.
func TestQuickstart(t *testing.T) { //nolint:paralleltest // The log belongs to the process.
	var out strings.Builder
	defer log.SetOutput(log.Writer())
	log.SetOutput(&out)

	err := compare(&out)

	require.NoError(t, err)
	require.Equal(t, `Without the middleware:
  The broker delivers order O-1.
  The handler creates label 1 for order O-1.
  The label is committed, but the consumer crashes before the ack.
  The broker got no ack, so it redelivers order O-1.
  The handler creates label 2 for order O-1.

With the middleware:
  The broker delivers order O-1.
  The handler creates label 1 for order O-1.
  The middleware commits the label together with a claim, which is a row with the event ID.
  The label is committed, but the consumer crashes before the ack.
  The broker got no ack, so it redelivers order O-1.
  The middleware finds the claim and skips the duplicate. The handler does not run.

After 10 orders, with one crash each:

            without   with the middleware
orders           10                    10
deliveries       20                    20
labels           20                    10

To open the web UI, run: make operate
`, out.String())
}
