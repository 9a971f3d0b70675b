package replay_test

import (
	"strconv"
	"strings"
	"sync"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/integration/internal/killtest"
)

// commandSessions selects the command's sessions from pg_stat_activity.
const commandSessions = "pg_stat_activity where datname = current_database() and application_name = 'replay'"

// command is a process that runs the fixed release's replay command.
type command struct {
	*killtest.Process
	site *site

	mu             sync.Mutex
	output, result string
}

// start starts the command. Its first argument is the handler's name.
func (s *site) start(args []string, at trap, number int) *command {
	program := s.service
	program.Args = append([]string{"replay", program.Prefix + args[0]}, args[1:]...)
	program.Database += "&application_name=replay"
	program.Trap, program.TrapAt = at, number

	c := &command{site: s}
	c.Process = s.Start(program, c.listen)
	s.Cleanup(func() {
		if s.Failed() {
			output, result := c.read()
			s.Logf("replay %s\n%s\nreturned: %s", strings.Join(args, " "), output, result)
		}
	})
	return c
}

// replay confirms the command and lets it succeed.
func (s *site) replay(args []string) {
	s.Helper()
	require.Equal(s, "<nil>", s.try(args))
}

// try confirms the command and returns the text of its error.
func (s *site) try(args []string) string {
	s.Helper()
	c := s.start(args, noTrap, 0)
	c.Send("yes")
	s.AwaitTrue("the command's end", func() bool {
		_, result := c.read()
		return result != ""
	})

	c.Kill()
	s.awaitSessionsGone()
	_, result := c.read()
	return result
}

// killAtTrap confirms the command, and kills it once it gets to an order.
func (s *site) killAtTrap(args []string, at trap, number int) {
	s.Helper()
	c := s.start(args, at, number)
	c.Send("yes")
	c.killWhen("the trap", func() bool { return c.Reports("trapped") > 0 })
	s.awaitSessionsGone()
}

// killAtLock confirms the command, and kills it once it waits for the lock that a statement takes.
// The command must hold a lock on the given table then, or be asking for one.
func (s *site) killAtLock(args []string, statement, table string) {
	s.Helper()
	tx := killtest.Must(s.db.BeginTx(s.Context(), nil))
	killtest.Must(tx.ExecContext(s.Context(), statement))
	var holder int
	require.NoError(s, tx.QueryRowContext(s.Context(), "select pg_backend_pid()").Scan(&holder))

	c := s.start(args, noTrap, 0)
	c.Send("yes")
	c.killWhen(statement, func() bool {
		return s.count(commandSessions+` and $1 = any(pg_blocking_pids(pid))
			and pid in (select pid from pg_locks where relation = to_regclass($2))`, holder, table) > 0
	})

	require.NoError(s, tx.Rollback())
	s.awaitSessionsGone()
}

func (s *site) killAtPrompt(args []string) {
	s.Helper()
	c := s.start(args, noTrap, 0)
	c.killWhen("the prompt", func() bool {
		output, _ := c.read()
		return strings.Contains(output, "Type yes")
	})
	s.awaitSessionsGone()
}

func (s *site) awaitSessionsGone() {
	s.AwaitTrue("PostgreSQL to notice the kill", func() bool { return s.count(commandSessions) == 0 })
}

// killWhen fails the test if the command ends first.
func (c *command) killWhen(what string, isThere func() bool) {
	c.site.Helper()
	c.site.AwaitTrue("the command to get to "+what, func() bool { return c.Reports("ended") > 0 || isThere() })
	c.Kill()

	_, result := c.read()
	require.Empty(c.site, result, "the command has ended before %s", what)
}

func (c *command) listen(word, text string) {
	c.site.listen(word, text)

	c.mu.Lock()
	defer c.mu.Unlock()
	switch word {
	case "printed":
		c.output += killtest.Must(strconv.Unquote(text))
	case "ended":
		c.result = killtest.Must(strconv.Unquote(text))
	}
}

// read returns what the command has printed, and the text of its error once it has ended.
func (c *command) read() (output, result string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.output, c.result
}
