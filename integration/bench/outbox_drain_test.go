package bench

import (
	"context"
	"crypto/rand"
	"database/sql"
	"encoding/json/v2"
	"fmt"
	"net"
	"path/filepath"
	"slices"
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"
)

// backlog is a workload of BenchmarkOutboxDrain. The rate is measured over n of its messages.
type backlog struct {
	name          string
	keys, size, n int
	dialer        dialer
}

var backlogs = []backlog{
	{name: "1000keys", keys: 1000, size: 1 << 10, n: 20_000, dialer: new(net.Dialer)},
	{name: "10keys", keys: 10, size: 1 << 10, n: 4000, dialer: new(net.Dialer)},
	{name: "100KiB", keys: 1000, size: 100 << 10, n: 1200, dialer: new(net.Dialer)},
	{name: "10ms", keys: 1000, size: 1 << 10, n: 20_000, dialer: delayLine{}},
}

// How close does an outbox with ordering keys get to hand-written code that sends whole pages, and has
// no lease, no order and no handling of failures?
func BenchmarkOutboxDrain(b *testing.B) {
	onOutboxServers(b, benchmarkDrains)

	b.Run("db=sqlite", func(b *testing.B) {
		benchmarkDrains(b, outboxServer{open: openOutboxFile, columns: "envelope", order: "id", envelope: "envelope"})
	})
}

func openOutboxFile(b *testing.B) *sql.DB {
	b.Helper()
	db, err := sql.Open("sqlite", filepath.Join(b.TempDir(), "outbox.db")+sqliteSettings)
	require.NoError(b, err)
	b.Cleanup(func() { require.NoError(b, db.Close()) })
	return db
}

func benchmarkDrains(b *testing.B, s outboxServer) {
	b.Helper()
	for name, connect := range outboxBrokers {
		for _, load := range backlogs {
			b.Run(fmt.Sprintf("broker=%s/load=%s", name, load.name), func(b *testing.B) {
				topic := "bench_" + watermill.NewShortUUID()
				publisher, sendPage := connect(b, topic, load.dialer)

				var keyed, pages []float64
				for range *turns {
					keyed = append(keyed, sendRate(b, publisher, int64(load.n), forwarding(load.store(b, s, topic), byUUID)))
					pages = append(pages, sendRate(b, publishFunc(discard), int64(load.n), s.sendPages(load.store(b, s, topic), load, sendPage)))
				}

				b.ReportMetric(median(keyed), "keyed-msgs/s")
				b.ReportMetric(median(pages), "pages-msgs/s")
				b.ReportMetric(median(keyed)/median(pages), "keyed/pages")
			})
		}
	}
}

func discard(string, ...*message.Message) error { return nil }

// store returns a new database with the backlog. Its payloads are random, so that they can't be compressed.
func (l backlog) store(b *testing.B, s outboxServer, topic string) *sql.DB {
	b.Helper()
	messages := make([]*message.Message, 1000)
	for i := range messages {
		messages[i] = message.NewMessage(fmt.Sprint(i%l.keys), make([]byte, l.size))
		rand.Read(messages[i].Payload)
	}

	db := s.open(b)
	s.fillWith(b, db, topic, messages, (l.n+l.n/4)/len(messages)+1)
	return db
}

type pageRow struct {
	offset  int64
	UUID    string `json:"uuid"`
	Payload []byte `json:"payload"`
}

// sendPages reads a page while it sends the last one, and reports each message that it has sent to counter.
func (s outboxServer) sendPages(db *sql.DB, load backlog, send sendPageFunc) forwardFunc {
	return func(ctx context.Context, counter message.Publisher) error {
		group, ctx := errgroup.WithContext(context.WithoutCancel(ctx))
		pages := make(chan []pageRow, 1)

		group.Go(func() error {
			defer close(pages)
			for after := int64(0); ; {
				page, err := s.readPage(ctx, db, after, min(500, 8<<20/load.size))
				if err != nil || len(page) == 0 {
					return err
				}
				after = page[len(page)-1].offset

				select {
				case pages <- page:
				case <-ctx.Done():
				}
			}
		})

		group.Go(func() error {
			for page := range pages {
				if err := send(page); err != nil {
					return err
				}
				for range page {
					_ = counter.Publish("")
				}

				const statement = "delete from idempotency_outbox where %s between %d and %d"
				if _, err := db.ExecContext(ctx, fmt.Sprintf(statement, s.order, page[0].offset, page[len(page)-1].offset)); err != nil {
					return err
				}
			}
			return nil
		})
		return group.Wait()
	}
}

func (s outboxServer) readPage(ctx context.Context, db *sql.DB, after int64, limit int) ([]pageRow, error) {
	const query = "select %s, %s from idempotency_outbox where %[1]s > %[3]d order by 1 limit %d"
	rows, err := db.QueryContext(ctx, fmt.Sprintf(query, s.order, s.envelope, after, limit))
	if err != nil {
		return nil, err
	}
	defer func() { _ = rows.Close() }()

	var page []pageRow
	for rows.Next() {
		var row pageRow
		var envelope sql.RawBytes
		if err := rows.Scan(&row.offset, &envelope); err != nil {
			return nil, err
		}
		if err := json.Unmarshal(envelope, &row); err != nil {
			return nil, err
		}
		page = append(page, row)
	}
	return page, rows.Err()
}

func median(values []float64) float64 {
	return slices.Sorted(slices.Values(values))[len(values)/2]
}
