package swarm

import (
	"bytes"
	"context"
	"crypto/sha256"
	"database/sql/driver"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"net"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/go-sql-driver/mysql"

	"github.com/watermill-idempotency/idempotency/internal/fault"
)

// hangTime is longer than the leases of parking and of the outbox.
const hangTime = 12 * time.Second

// stormLength is longer for a pause with the real clock, because instances take seconds to notice it and the resume.
func (r *run) stormLength() time.Duration {
	if r.has(pauses) && r.hasRealClock() {
		return 70 * r.unit
	}
	return 40 * r.unit
}

// storm sends the traffic while faults strike and the person acts.
func (r *run) storm() {
	r.isStormy.Store(true)
	ctx, cancel := context.WithTimeout(r.t.Context(), r.stormLength())
	defer cancel()
	var actors sync.WaitGroup
	// every calls do with one of the features, about once in so many units, if that feature is on.
	every := func(units time.Duration, do func(*feature), features ...*feature) {
		random := dice(r.seed, "every", features[0].name)
		actors.Go(func() {
			for sleep(ctx, time.Duration(random.Int64N(int64(2*units*r.unit)))) == nil {
				if f := pick(random, features); r.has(f) {
					do(f)
				}
			}
		})
	}
	every(4, r.replaceInstance, restarts, restarts, crashes)
	every(3, func(*feature) { r.broker.rebalance() }, rebalances)
	every(8, func(*feature) { r.broker.loseAcks() }, lostAcks)
	every(6, func(*feature) { r.onward.rebalance() }, nextHandler)
	every(6, r.beginOutage, databaseOutage, badPublisher, badProvider)
	every(1, r.person.alone(r.person.act), retryByHand, retryByHand, discard, correct, skip, settle, purge)
	every(4, r.person.discardKey, discardKey)
	every(2, r.person.purgeCalls, purgeCalls)
	every(2, r.person.runFirst, runFirst)
	every(4, func(*feature) { r.person.discardRetired() }, discardTopic)
	every(1, r.newOutboxRepairer(), outboxRepairs...)
	every(7, r.person.alone(r.person.pause), pauses)
	every(10, r.person.alone(r.person.replay), replays)
	r.sendTraffic()
	actors.Wait()
	r.isStormy.Store(false)
}

// replaceInstance starts a new instance while the old one stops. A crash cuts the old one off from all other systems first.
func (r *run) replaceInstance(how *feature) {
	i := r.below(how, len(r.instances))
	old := r.instances[i]
	r.use(how)
	if how == crashes {
		r.note(old.name, crashed, "", "")
		old.kill()
		r.note(old.name, disconnected, old.name, "")
	}
	r.stopping.Go(old.stop)
	r.instances[i] = r.start()
}

// beginOutage takes a system down.
func (r *run) beginOutage(f *feature) {
	length := r.unit * []time.Duration{1, 1, 1, 1, 2, 2, 2, 5, 12, 30}[r.below(f, 10)]
	// The storm ends during this outage, so it comes only once.
	if r.has(longOutage) {
		r.use(longOutage)
		length = 16 * time.Minute
	}
	r.takeDown(f, length)
	<-time.After(length)
}

func (r *run) takeDown(f *feature, length time.Duration) {
	e := entry{actor: "storm", kind: kind(f.name), detail: fmt.Sprint("for ", length)}
	if f == databaseOutage {
		e.kind = outage
	}
	r.addSpan(e, time.Now(), length)
	r.mu.Lock()
	defer r.mu.Unlock()
	r.downUntil[f] = time.Now().Add(length)
}

// isDown reports whether the system of a feature has an outage.
func (r *run) isDown(f *feature) bool {
	r.mu.Lock()
	isDown := time.Now().Before(r.downUntil[f])
	r.mu.Unlock()
	if isDown {
		r.useFault(f)
	}
	return isDown
}

// strikes reports true once in so many calls during the storm, if the feature is on.
func (r *run) strikes(f *feature, oneIn int) bool {
	strikes := r.has(f) && r.isStormy.Load() && r.below(f, oneIn) == 0
	if strikes {
		r.useFault(f)
	}
	return strikes
}

func (r *run) useFault(f *feature) {
	if r.use(f); f == cuts || f == lostCommits || f == freezes || f == databaseOutage {
		r.use(badDatabase)
	}
}

// fate is what the network does to a statement.
type fate uint8

const (
	arrives fate = iota
	// The connection breaks before the database has the statement, or before its answer arrives.
	losesRequest
	losesAnswer
)

// session is a connection to the database. It knows whom it serves, so that its faults excuse nobody else.
type session struct {
	*process
	// subjects has the events and payments of the last transaction that had any.
	subjects []string
	hasEnded bool
}

// preparedCommit is the name that pgx gives the COMMIT of a batch. After the first time, it sends only that name.
var preparedCommit = fmt.Appendf(nil, "stmtcache_%.24x", sha256.Sum256([]byte("commit")))

// fateOf delays a statement, and decides whether its connection breaks. statement includes its arguments.
func (s *session) fateOf(ctx context.Context, statement []byte) (f fate) {
	if !s.isExposed.Load() {
		return arrives
	}
	statement = bytes.ToLower(statement)
	isCommit := bytes.Count(statement, []byte("commit")) > bytes.Count(statement, []byte("committed")) || bytes.Contains(statement, preparedCommit)
	s.follow(statement, isCommit)
	switch s.delay(ctx); {
	case s.strikes(freezes, 300):
		s.stall(ctx, hangTime)
	case isCommit && s.strikes(lostCommits, 4):
		// The delay lets others rely on the COMMIT that is under way.
		_ = sleep(ctx, s.upTo(lostCommits, s.unit/5))
		f = losesRequest + fate(s.below(lostCommits, 2))
	case s.strikes(cuts, 40):
		f = losesRequest + fate(s.below(cuts, 2))
	}
	if s.isCutOff() {
		f = losesRequest
	}
	if f != arrives {
		s.note(s.name, cut, anyConnection, "")
		for _, subject := range s.subjects {
			s.note(s.name, cut, subject, fmt.Sprintf("in a COMMIT: %t, executed: %t", isCommit, f == losesAnswer))
		}
	}
	return f
}

// follow notes whom a statement serves.
func (s *session) follow(statement []byte, isCommit bool) {
	if found := findSubject(statement); found != "" {
		if s.hasEnded {
			s.subjects, s.hasEnded = nil, false
		}
		if !slices.Contains(s.subjects, found) {
			s.subjects = append(s.subjects, found)
		}
	}
	isRollback := bytes.Count(statement, []byte("rollback")) > bytes.Count(statement, []byte("rollback to"))
	s.hasEnded = s.hasEnded || isCommit || isRollback
}

// findSubject returns [anyLease], the subject of an effect, or the operation key of a call. The store for MySQL sends that in hexadecimal.
func findSubject(statement []byte) string {
	if bytes.Contains(statement, []byte("leases + 1")) {
		return anyLease
	}
	if _, row, ok := bytes.Cut(statement, []byte("into effect ")); ok {
		return string(bytes.SplitN(row, []byte("'"), 3)[1])
	}
	if _, number, ok := bytes.Cut(statement, []byte(paymentPrefix)); ok {
		return paymentPrefix + string(number[:2])
	}
	if _, number, ok := bytes.Cut(statement, hex.AppendEncode(nil, []byte(paymentPrefix))); ok {
		return paymentPrefix + string(must(hex.AppendDecode(nil, number[:4])))
	}
	return ""
}

// noteCut notes a broken connection that an attempt has reported. Its [session] does not know whom it serves until a statement names
// an effect or a payment. So it misses a cut in BEGIN or in the claim.
func (in *instance) noteCut(subject string, err error) {
	isCut := errors.As(err, new(*net.OpError)) || errors.Is(err, io.ErrUnexpectedEOF) ||
		errors.Is(err, driver.ErrBadConn) || errors.Is(err, mysql.ErrInvalidConn) || errors.Is(err, diskError{})
	if !isCut {
		return
	}
	const detail = "as its error shows"
	in.note(in.name, cut, subject, detail)
	if _, payment, ok := strings.Cut(fault.ParseCallID(err.Error()), "/"); ok {
		in.note(in.name, cut, payment, detail)
	}
}

// delay is the lag of the network in one direction.
func (p *process) delay(ctx context.Context) {
	if p.strikes(lag, 6) {
		_ = sleep(ctx, p.upTo(lag, p.unit/10))
	} else if p.strikes(lag, 200) {
		p.stall(ctx, p.upTo(lag, 2*p.unit))
	}
}

func (p *process) stall(ctx context.Context, length time.Duration) {
	p.addSpan(entry{actor: p.name, kind: stall, detail: fmt.Sprint("for ", length)}, time.Now(), length)
	_ = sleep(ctx, length)
}

func (p *process) isCutOff() bool {
	return p.alive.Err() != nil || p.isExposed.Load() && p.isDown(databaseOutage)
}
