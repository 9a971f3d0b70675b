package search

import "github.com/watermill-idempotency/idempotency/internal/tables"

// topicSampleSize is the number of claims whose topics [Statements.newestTopics] returns.
const topicSampleSize = "20"

// isChange leaves out the rows that package outboxes keeps in the audit log's table.
const isChange = `substr(event_id, 1, 13) <> 'idempotency: '`

// Statements holds the search queries for one dialect. Each one needs a budget in
// integration/internal/costtest. See [index] for what groups and positions are.
//
// On MySQL, every query takes its timeout in milliseconds as an extra, final argument.
type Statements struct {
	// subscribers and callNames return every group with its highest position. On MySQL, they
	// instead take a group and return only the one that sorts just before it.
	subscribers string
	callNames   string

	// claimBound and callBound take a group, a position and a row count. They skip that many rows
	// below the position, and return the position of the next row, if there is one.
	claimBound string
	callBound  string

	// claimMatches and callMatches return the matches in one batch. They take a group, an exclusive
	// lower bound, an inclusive upper bound and the bytes to look for.
	claimMatches string
	callMatches  string

	// These are subscribers, claimBound and claimMatches for the audit log.
	changeSubscribers string
	changeBound       string
	changeMatches     string

	// newestTopics returns the topics of a subscriber's newest claims. It takes the subscriber ID
	// and a LIKE pattern for topics to exclude.
	newestTopics string
}

// placeholders defines {selectWithin}, which starts a SELECT with a timeout in milliseconds.
// MariaDB obeys the first SQL comment, and MySQL the second.
var placeholders = tables.Placeholders{
	"selectWithin": `/*M! set statement max_statement_time = {arg}e-3 for */ select /*+ max_execution_time({arg}) */`,
}
