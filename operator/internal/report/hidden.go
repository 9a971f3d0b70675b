package report

import (
	"cmp"
	"context"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"github.com/watermill-idempotency/idempotency/internal/fault"
	"github.com/watermill-idempotency/idempotency/internal/tables/audit"
	"github.com/watermill-idempotency/idempotency/internal/tables/outboxes"
	"github.com/watermill-idempotency/idempotency/operator/internal/backend"
)

// Any part of an error message may be a value from the payload, so a user who may not see payloads
// gets none of it. The message only selects a description from the tables below.

// libraryErrors are shown as they are, which lets the advice recognize them afterwards.
var libraryErrors = []string{
	fault.HalfDoneText,
	fault.ForOperators(fault.ErrUncertain.Error()),
	fault.OtherRequestText,
	fault.ErasedRequestText,
	fault.UnusedAnswerText,
	fault.ChangingKeyText,
	fault.ErrNotExecuted.Error(),
	fault.ErrMissingKey.Error(),
	fault.ErrInvalidKey.Error(),
	fault.ErrShardKey.Error(),
	fault.ErrTooOld.Error(),
	fault.OtherDeadLetterText,
	fault.ErrUnpublishable.Error(),
	fault.ErrSetup.Error(),
	fault.ErrNoTx.Error(),
	fault.ErrTxEnded.Error(),
	fault.ErrRolledBack.Error(),
	outboxes.HungText,
}

// errorCauses is in order of precedence. Its patterns have the codes and fixed phrases of the
// database drivers and the standard library.
var errorCauses = []struct {
	name    string
	pattern *regexp.Regexp
}{
	{"panic", regexp.MustCompile(`\bpanic(ked| occurred)?: `)},
	{"unique constraint violation", regexp.MustCompile(`UNIQUE constraint failed`)},
	{"foreign key violation", regexp.MustCompile(`FOREIGN KEY constraint failed`)},
	{"constraint violation", regexp.MustCompile(`constraint failed`)},
	{"database error", regexp.MustCompile(`SQLSTATE|\bpq: |\bError \d{4}\b|SQL logic error|sqlite3: |database is locked`)},
	{"a call's response can't be decoded", regexp.MustCompile(`response can't be decoded`)},
	{"timeout", regexp.MustCompile(`deadline exceeded|i/o timeout|Client\.Timeout|timed out`)},
	{"canceled context", regexp.MustCompile(`context canceled`)},
	{"network error", regexp.MustCompile(`connection refused|connection reset|no such host|broken pipe`)},
	{"invalid JSON", regexp.MustCompile(`json: cannot unmarshal|invalid character '|unexpected end of JSON input`)},
	{"no queue for the message", regexp.MustCompile(`no queue is bound|does not exist; declare it`)},
}

// databaseCode captures the SQLSTATE in an error of pgx, bun or lib/pq, or MySQL's error number.
var databaseCode = regexp.MustCompile(`(?:SQLSTATE[ =]|pq: .*\()([0-9A-Z]{5})\)|\bError (\d{4})(?: \(\w{5}\))?: `)

// databaseErrors has PostgreSQL's SQLSTATEs, followed by MySQL's error numbers.
var databaseErrors = []struct {
	name  string
	codes []string
}{
	{"unique constraint violation", []string{"23505", "1062"}},
	{"foreign key violation", []string{"23503", "1451", "1452"}},
	{"not-null violation", []string{"23502", "1048", "1364"}},
	{"constraint violation", []string{"23514", "23P01", "3819", "4025"}},
	{"value too long or out of range", []string{"22001", "22003", "22008", "1264", "1406"}},
	{"invalid value", []string{"22P02", "22P05", "22007", "22012", "22021", "22023", "1265", "1292", "1366"}},
	{"missing table, column or function", []string{"42P01", "42703", "42883", "1054", "1146", "1305"}},
	{"SQL syntax error", []string{"42601", "1064"}},
	{"missing privilege", []string{"42501", "1142", "1143"}},
	{"deadlock or serialization failure", []string{"40001", "40P01", "1213"}},
	{"database timeout", []string{"55P03", "57014", "1205", "1969", "3024"}},
	{"statement in a failed transaction", []string{"25P02"}},
	{"exception from a trigger or function", []string{"P0001", "1644"}},
}

// visibleError prepares an event's stored error for the user.
func visibleError(privacy backend.Privacy, text string) string {
	text = fault.ForOperators(text)
	if !privacy.HidesPayloads {
		return text
	}
	return errorKind(text, "handler error")
}

// errorKind describes an error without using any of its text. It returns "" if there is no error.
func errorKind(text, fallback string) string {
	const suffix = " (details hidden)"

	switch {
	case text == "":
		return ""
	case fault.IsConflictWithDiscarded(text):
		return fault.ErrConflictWithDiscarded.Error()
	case fault.IsConflict(text):
		return fault.ErrConflict.Error() + suffix
	}

	kinds := Filter(libraryErrors, func(phrase string) bool { return strings.Contains(text, phrase) })
	if cause := cmp.Or(databaseCause(text), otherCause(text)); cause != "" {
		kinds = append(kinds, cause)
	}
	return cmp.Or(strings.Join(kinds, ": "), fallback) + suffix
}

func databaseCause(text string) string {
	match := databaseCode.FindStringSubmatch(text)
	if match == nil {
		return ""
	}

	for _, known := range databaseErrors {
		if slices.Contains(known.codes, match[1]) {
			return known.name + ", SQLSTATE " + match[1]
		}
		if slices.Contains(known.codes, match[2]) {
			return known.name + ", MySQL error " + match[2]
		}
	}
	return ""
}

func otherCause(text string) string {
	for _, cause := range errorCauses {
		if cause.pattern.MatchString(text) {
			return cause.name
		}
	}
	return ""
}

// hideFinalErrors hides the errors in the records of final failures, if privacy requires it.
func hideFinalErrors(privacy backend.Privacy, records []audit.Change) {
	for i, record := range records {
		if privacy.HidesPayloads && IsFinalFailure(record) {
			records[i].Position = visibleError(privacy, record.Position)
		}
	}
}

// aliasPrefix begins what stands in for a parked group's hidden ID. The number of the group's first
// event follows it.
const aliasPrefix = "first-"

// withAlias replaces the group's ID, which is also the last part of its token.
func (g ParkedGroup) withAlias() ParkedGroup {
	alias := aliasPrefix + strconv.FormatInt(g.First, 10)
	g.Token = strings.TrimSuffix(g.Token, g.ID) + alias
	g.ID = alias
	return g
}

// ResolveToken returns a parked group's token as the parking table expects it. It returns "" for an
// alias whose event has since left the group, because the token would select a different one.
func ResolveToken(ctx context.Context, table backend.ParkingTable, token string) (string, error) {
	nameAndRevision, first, isAlias := strings.Cut(token, "."+aliasPrefix)
	if !isAlias {
		return token, nil
	}

	_, revision, _ := strings.Cut(nameAndRevision, ".")
	groupID, err := table.GroupOf(ctx, backend.ParseNumber(first), backend.ParseNumber(revision))
	if groupID == "" {
		return "", err
	}
	return nameAndRevision + "." + groupID, err
}
