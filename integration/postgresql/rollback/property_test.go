package rollback

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"math/rand/v2"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/database/sqlstate"
)

var seeds = flag.Uint64("seeds", 60, "the number of random handlers for each client")

func TestRandomHandlersMatchAPool(t *testing.T) {
	t.Parallel()
	eachClient(t, func(t *testing.T, s *service) {
		t.Helper()
		states := make(map[string]bool)

		for seed := range *seeds {
			want := s.runRandomHandler(t.Context(), s.onPool, seed)
			wantRows := s.takeRows(t)

			var got []step
			err := s.deliver(t, readCommitted, func(ctx context.Context) {
				got = append(got, s.runRandomHandler(ctx, s.db, seed)...)
			})

			require.NoError(t, err, "seed %d", seed)
			require.Equal(t, want, got, "seed %d", seed)
			require.Equal(t, wantRows, s.takeRows(t), "seed %d", seed)
			for _, step := range got {
				states[step.state] = true
			}
		}

		for _, state := range []string{"21000", "22001", "22012", "23502", "23503", "23505", "23514", "P0001"} {
			require.True(t, states[state], "no handler ran into %s", state)
		}
	})
}

// step is what a handler saw when it ran some SQL.
type step struct {
	text      string
	result    int
	state     string
	hasFailed bool
}

func (s *service) runRandomHandler(ctx context.Context, db client, seed uint64) []step {
	random := rand.New(rand.NewPCG(seed, 0))
	steps := make([]step, 1+random.IntN(12))

	for i := range steps {
		text, second := s.randomWrite(random), s.randomWrite(random)
		var result int
		var err error

		switch random.IntN(9) {
		case 0:
			text = "select coalesce(sum(10 / stock), 0) from " + s.table
			result, err = db.query(ctx, text)
		case 1:
			text = "select coalesce((select id from " + s.table + "), 0)"
			result, err = db.query(ctx, text)
		case 2:
			text += "; " + second
			err = db.exec(ctx, text)
		case 3:
			err = db.inTx(ctx, func(exec func(string) error) error {
				_ = exec(text)
				return exec(second)
			})
		case 4:
			// This is a transaction around repositories that don't use it.
			err = db.inTx(ctx, func(func(string) error) error { return errors.Join(db.exec(ctx, text), db.exec(ctx, second)) })
		default:
			err = db.exec(ctx, text)
		}
		steps[i] = step{text: text, result: result, state: sqlstate.Of(err), hasFailed: err != nil}
	}
	return steps
}

func (s *service) randomWrite(random *rand.Rand) string {
	id := random.IntN(5)
	writes := []string{
		s.insert(fmt.Sprintf("%d, 'one'", id)),
		s.insert(fmt.Sprintf("%d, 'out', 0", id)),
		s.insert(fmt.Sprintf("%d, 'sub', 2, %d", id, random.IntN(5))),
		s.insert(fmt.Sprintf("%d, 'too long'", id)),
		s.insert(fmt.Sprintf("%d, null", id)),
		"update " + s.table + " set stock = stock - 1",
		fmt.Sprintf("delete from %s where id = %d", s.table, id),
		raise("P0001"),
	}
	return writes[random.IntN(len(writes))]
}

func raise(state string) string {
	return "do $$ begin raise sqlstate '" + state + "'; end $$"
}
