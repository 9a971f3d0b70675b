package outbox

import (
	"context"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/testkit/rewritetest"
	"github.com/watermill-idempotency/idempotency/outbox/internal/dialect"
)

// These patterns match the scheduler's statements.
const (
	duePeek = "^select 1 where pg_is_in_recovery"
	dueLock = "pg_advisory_xact_lock"
	dueMove = "^with due"
)

func TestSchedulerReturnsEachFailure(t *testing.T) {
	t.Parallel()
	stepByStep(t, func(t *testing.T, s *stepper) {
		for n := 1; n <= 15; n++ {
			s.reset(t, "bad"+strings.Repeat(" a", 11))
			scheduler := newScheduler(s.newForwarder())
			scheduler.mover.rejected = []int64{1}

			// The statements cover a trial move, a real move and the first check on its progress.
			var err error
			failed := s.pool.FailNth(n, "^(begin|select|with|commit)", func() { err = scheduler.check(t.Context()) })

			require.ErrorContains(t, err, rewritetest.Cause, failed)
			require.Equal(t, []int64{1}, scheduler.mover.rejected, failed)
			require.NoError(t, errorOf(scheduler.moveBatch(t.Context(), 100)))
			require.Len(t, s.moved(t), 11, failed)
		}
	})
}

// The peek keeps working and finds nothing, which mustn't pass for a recovery.
func TestSchedulerLogsAFailureUntilItEnds(t *testing.T) {
	t.Parallel()
	stepByStep(t, func(t *testing.T, s *stepper) {
		var attempts atomic.Int64
		s.pool.On(dueLock, func(statement string) string {
			if attempts.Add(1) > 12 {
				return statement
			}
			return rewritetest.Failure
		})
		s.startScheduler(t)

		elapse(11 * time.Second)
		require.Len(t, s.log.With("ERROR", "will be sent late", rewritetest.Cause), 1)
		require.Empty(t, s.log.With("has recovered"))

		elapse(3 * time.Second)
		require.Len(t, s.log.With("has recovered"), 1)
		require.EqualValues(t, 13, attempts.Load())
	})
}

func TestSchedulerDoesNotRelyOnItsPeek(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]struct {
		rewrite func(string) string
		within  time.Duration
	}{
		"failure":      {func(string) string { return rewritetest.Failure }, time.Second},
		"standby":      {strings.NewReplacer("pg_is_in_recovery()", "true", "limit 1", "limit 0").Replace, time.Second},
		"old snapshot": {strings.NewReplacer("limit 1", "limit 0").Replace, 11 * time.Second},
	} {
		stepByStep(t, func(t *testing.T, s *stepper) {
			s.pool.On(duePeek, test.rewrite)
			s.startScheduler(t)

			s.reset(t, "a")

			elapse(test.within)
			require.Len(t, s.moved(t), 1, name)
		})
	}
}

func TestSchedulerWaitsOnlyForTheNextDueTime(t *testing.T) {
	t.Parallel()
	stepByStep(t, func(t *testing.T, s *stepper) {
		s.reset(t, "a b c deleted")
		s.exec(t, "update {table}_delayed set due_at = statement_timestamp() + id * interval '100 ms'")
		s.startScheduler(t)

		for i := range 3 {
			elapse(99 * time.Millisecond)
			require.Len(t, s.moved(t), i)
			elapse(time.Millisecond)
			require.Len(t, s.moved(t), i+1)
		}

		s.reset(t, "")
		elapse(100 * time.Millisecond)
		statements := s.pool.Count("")
		elapse(3 * time.Second)
		require.EqualValues(t, 3, statements.Load(), "the scheduler still expects the deleted message")
	})
}

func TestSchedulerStandsByOnlyIfItsNextMessageIsGone(t *testing.T) {
	t.Parallel()
	stepByStep(t, func(t *testing.T, s *stepper) {
		const takeNext = "delete from {table}_delayed where id = 2;"
		for change, want := range map[string][]string{
			"select": {"a", "b", "c"},
			"update {table}_delayed set due_at = '2000-01-01' where id = 3": {"a", "c", "b"},
			"update {table}_delayed set id = 1 where id = 3":                {"a", "c", "b"},
			"update {table}_delayed set envelope = 'bad' where id = 2":      {"a", "c"},

			takeNext: {"a"},
			takeNext + "update {table}_delayed set id = 1, due_at = '2000-01-03'": {"a"},
		} {
			s.reset(t, "a b c")
			scheduler := newScheduler(s.newForwarder())
			require.NoError(t, errorOf(scheduler.moveBatch(t.Context(), 1)))

			s.exec(t, change)

			require.NoError(t, scheduler.check(t.Context()))
			require.Equal(t, want, s.moved(t), change)
			require.Equal(t, time.Second, scheduler.timeToNextCheck(), change)

			require.NoError(t, scheduler.check(t.Context()))
			require.Contains(t, s.moved(t), "c", "the other instance has stopped, so this one takes over")
		}
	})
}

// Shutdown would miss messages that reach the outbox after the forwarder has returned.
func TestForwarderFinishesItsMoveBeforeItStops(t *testing.T) {
	t.Parallel()
	stepByStep(t, func(t *testing.T, s *stepper) {
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		s.reset(t, strings.Repeat("a ", 11))
		s.pool.On(dueMove, func(statement string) string {
			cancel()
			<-time.After(cleanupTime / 2)
			return statement
		})
		began := time.Now()

		s.newForwarder().forward(ctx)

		require.Len(t, s.moved(t), 10)
		require.Equal(t, cleanupTime/2, time.Since(began))
	})
}

func TestMoverPassesManyRejectedMessages(t *testing.T) {
	t.Parallel()
	stepByStep(t, func(t *testing.T, s *stepper) {
		s.reset(t, "bad"+strings.Repeat(" worse", 20)+strings.Repeat(" a", 100))
		m := &mover{outbox: s.Outbox}
		moves := s.pool.Count(dueMove)

		moved, err := m.moveDue(t.Context(), 100, nil)

		require.NoError(t, err)
		require.NotEmpty(t, s.moved(t))
		require.NotNil(t, moved.next)
		require.Less(t, moves.Load(), int64(35))
		require.Regexp(t, `^the outbox table rejected 21 of .* \(1,2,.*,20\)\): .*first_rule`, m.rejection().Error())

		// With room for only one more, the second rejection is reported as a failure of the table.
		m.rejected = make([]int64, maxRejected-1)
		require.Error(t, errorOf(m.moveDue(t.Context(), 1, nil)))
		require.Len(t, m.rejected, maxRejected)
	})
}

func TestRepairedMessagesKeepTheirOrder(t *testing.T) {
	t.Parallel()
	stepByStep(t, func(t *testing.T, s *stepper) {
		s.reset(t, "bad bad bad")
		s.startScheduler(t)
		statements := s.pool.Count(dueMove)
		elapse(time.Second)
		require.EqualValues(t, 1, statements.Load(), "each check tries only one rejected message")

		// The next trial is the second message's.
		s.exec(t, "update {table}_delayed set envelope = id::text::bytea")
		locks := s.pool.Count(dueLock)
		elapse(time.Second)

		require.Equal(t, []string{"1", "2", "3"}, s.moved(t))
		require.EqualValues(t, 2, locks.Load(), "the trial needs the lock as much as the move does")
	})
}

func TestDueBatchCountsBytes(t *testing.T) {
	t.Parallel()
	const half = dialect.MaxBatchBytes / 2
	for sizes, want := range map[[3]int]int{
		{dialect.MaxBatchBytes + 1, 1, 1}: 1,
		{1, dialect.MaxBatchBytes, 1}:     1,
		{half, half, 1}:                   2,
		{half, 1, 1}:                      3,
	} {
		entries := []dialect.DelayedEntry{{Size: sizes[0]}, {Size: sizes[1]}, {Size: sizes[2]}}
		require.Len(t, dueIDs(entries, 10), want, sizes)
	}
}

func TestPacerFollowsTheOutbox(t *testing.T) {
	t.Parallel()
	const ms = time.Millisecond
	stepByStep(t, func(t *testing.T, s *stepper) {
		// The test stands in for a forwarder. After each pause, it deletes the first perPause messages.
		// A nextSize of zero means that the burst has to stop.
		for name, test := range map[string]struct {
			hasKeys, hadStalled bool
			ahead, batch        int
			pauses, perPause    int
			pause               time.Duration

			minWait, maxWait time.Duration
			nextSize         int
			stalls           bool
		}{
			"fast":        {batch: 10, pauses: 1, perPause: 10, pause: ms, minWait: 15 * ms, maxWait: 15 * ms, nextSize: 80},
			"short batch": {batch: 2, pauses: 1, perPause: 2, pause: ms, maxWait: 15 * ms, nextSize: 16},
			"slow":        {batch: 10, pauses: 2, perPause: 5, pause: 8000 * ms, minWait: 16000 * ms, maxWait: 17000 * ms, nextSize: 20},
			"stalled":     {batch: 10, minWait: 10000 * ms, maxWait: 11100 * ms, stalls: true},
			"stalled key": {hasKeys: true, batch: 1, minWait: 1000 * ms, maxWait: 1300 * ms, nextSize: 100, stalls: true},
			"other keys move": {
				hasKeys: true, ahead: 3, batch: 10, pauses: 3, perPause: 1, pause: 500 * ms,
				maxWait: 1300 * ms, nextSize: 100, stalls: true,
			},
			"most went out": {
				hasKeys: true, batch: 100, pauses: 1, perPause: 90, pause: ms,
				maxWait: 1300 * ms, nextSize: 180, stalls: true,
			},
			"most of a large batch went out": {
				hasKeys: true, batch: 600, pauses: 1, perPause: 599, pause: ms,
				maxWait: 1300 * ms, nextSize: 1000, stalls: true,
			},
			"recovered": {
				hasKeys: true, hadStalled: true, ahead: 30, batch: 10, pauses: 4, perPause: 10, pause: 500 * ms,
				minWait: 2000 * ms, maxWait: 2500 * ms, nextSize: 10,
			},
			"still stalled": {hasKeys: true, hadStalled: true, batch: 10, maxWait: 1300 * ms, nextSize: 100, stalls: true},
		} {
			s.orderingKey = nil
			if test.hasKeys {
				s.useKeys()
			}
			s.reset(t, strings.Repeat("a ", test.ahead+test.batch))
			m := &mover{outbox: s.Outbox}
			require.NoError(t, errorOf(m.moveDue(t.Context(), test.ahead, nil)))
			moved, err := m.moveDue(t.Context(), test.batch, nil)
			require.NoError(t, err)

			// A later message never counts as part of the batch.
			s.exec(t, "insert into {table} (uuid, payload, transaction_id) values ('', '', pg_current_xact_id())")
			pacer := newBurstPacer(s.Outbox)
			pacer.hasStalled = test.hadStalled
			checks := s.pool.Count("^begin")

			var hasRoom bool
			var waited time.Duration
			var pacing sync.WaitGroup
			pacing.Go(func() {
				began := time.Now()
				hasRoom, err = pacer.waitForRoom(t.Context(), moved)
				waited = time.Since(began)
			})
			for range test.pauses {
				elapse(test.pause)
				s.exec(t, `delete from {table} where "offset" < (select min("offset") + $1 from {table})`, test.perPause)
			}
			pacing.Wait()

			require.NoError(t, err, name)
			require.GreaterOrEqual(t, waited, test.minWait, name)
			require.LessOrEqual(t, waited, test.maxWait, name)
			require.Less(t, checks.Load(), int64(45), name)
			require.Equal(t, test.stalls, pacer.hasStalled, name)
			require.Equal(t, test.nextSize > 0, hasRoom, name)
			if hasRoom {
				require.Equal(t, test.nextSize, pacer.batchSize, name)
			}
		}
	})
}

func TestPacerFitsBatchesToTheBroker(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]struct{ milliseconds, sizes []int }{
		"fast broker":          {[]int{15, 15, 15}, []int{80, 640, 1000}},
		"steady broker":        {[]int{50, 300, 300}, []int{50, 50, 50}},
		"broker slows down":    {[]int{25, 525, 525, 5000}, []int{80, 40, 20, 10}},
		"distant database":     {[]int{2000, 1900, 2850}, []int{20, 40, 40}},
		"first batch held up":  {[]int{3000, 1000, 500}, []int{20, 10, 20}},
		"held up, then steady": {[]int{3000, 1000, 2000}, []int{20, 10, 10}},
		"held up, then fast":   {[]int{3000, 50}, []int{20, 100}},
	} {
		pacer := newBurstPacer(nil)
		var sizes []int
		for _, elapsed := range test.milliseconds {
			pacer.resize(pacer.batchSize, time.Duration(elapsed)*time.Millisecond)
			sizes = append(sizes, pacer.batchSize)
		}
		require.Equal(t, test.sizes, sizes, name)
	}
}

func TestDelayedMessageInAnotherDatabase(t *testing.T) {
	t.Parallel()
	stepByStep(t, func(t *testing.T, s *stepper) {
		s.pool.On("^insert", strings.NewReplacer("current_database()", "'other'").Replace)
		messages := []dialect.EncodedMessage{{Envelope: []byte("a"), DueAt: time.Now()}}
		tx, err := s.pool.BeginTx(t.Context(), nil)
		require.NoError(t, err)
		defer func() { require.NoError(t, tx.Rollback()) }()

		// The sequence shows that an outbox with delays has been opened there.
		require.NoError(t, s.insertDelayed(t.Context(), tx, messages))
		synctest.Wait()
		require.Len(t, s.log.With("another database", "database=other"), 1)

		s.exec(t, "select setval('{table}_delayed_id_seq', 100, false)")
		require.ErrorIs(t, s.insertDelayed(t.Context(), tx, messages), idempotency.ErrSetup)
		require.Error(t, s.storeInOwnTx(t.Context(), messages))
	})
}
