package killtest

import (
	"context"
	"crypto/rand"
	"database/sql"
	"os"
	"os/exec"
	"strings"
	"testing"

	"github.com/go-sql-driver/mysql"
	amqp091 "github.com/rabbitmq/amqp091-go"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/testkit/servers"
)

// NewName returns a name for a database, topic or queue that no other run uses.
func NewName() string { return "test_" + strings.ToLower(rand.Text()) }

// NeedBrokers fails the test unless it has the addresses of Kafka and RabbitMQ, which package brokers reads.
func NeedBrokers(t *testing.T) {
	t.Helper()
	servers.Address(t, servers.Kafka)
	servers.Address(t, servers.RabbitMQ)
}

// Open returns a pool that is closed with the test.
func (r *Run) Open(driver, address string) *sql.DB {
	db := Must(sql.Open(driver, address))
	r.Cleanup(func() { require.NoError(r, db.Close()) })
	return db
}

// Exec executes a statement, which must succeed.
func (r *Run) Exec(db *sql.DB, statement string) {
	r.Helper()
	_, err := db.ExecContext(context.WithoutCancel(r.Context()), statement)
	require.NoError(r, err, statement)
}

// NewMySQLDatabase makes an empty database on the shared server, drops it with the test, and returns its address.
func (r *Run) NewMySQLDatabase() *mysql.Config {
	config := Must(mysql.ParseDSN(servers.Address(r, servers.MySQL)))
	admin, name := r.Open("mysql", config.FormatDSN()), NewName()
	r.Exec(admin, "create database "+name)
	r.Cleanup(func() { r.Exec(admin, "drop database "+name) })
	config.DBName = name
	return config
}

// NewQueues makes queues on RabbitMQ, and deletes them with the test.
func (r *Run) NewQueues(arguments amqp091.Table, names ...string) *amqp091.Channel {
	conn := Must(amqp091.Dial(servers.Address(r, servers.RabbitMQ)))
	r.Cleanup(func() { require.NoError(r, conn.Close()) })
	channel := Must(conn.Channel())
	for _, name := range names {
		Must(channel.QueueDeclare(name, true, false, false, false, arguments))
		r.Cleanup(func() { Must(channel.QueueDelete(name, false, false, false)) })
	}
	return channel
}

// Queue returns the numbers of messages and consumers of a queue.
func Queue(channel *amqp091.Channel, name string) amqp091.Queue {
	return Must(channel.QueueDeclarePassive(name, true, false, false, false, nil))
}

// Broker is a server of integration/services that no other test uses at the moment. Any goroutine may call its methods.
type Broker struct {
	run  *Run
	name string
}

// OwnBroker refuses the default folder of the servers, because other tests may use those.
func (r *Run) OwnBroker(name string) Broker {
	r.Helper()
	dir := os.Getenv("IDEMPOTENCY_SERVICES_DIR")
	require.NotEmpty(r, dir, "this test kills %s, so IDEMPOTENCY_SERVICES_DIR must name its own servers; run: make test-all PARTS=kills+chaos", name)
	// The script stop.sh ignores a server that it has not started, so the kill would miss.
	require.FileExists(r, dir+"/data/"+name+"/port", "%s is not a server of IDEMPOTENCY_SERVICES_DIR, which must be an absolute path", name)
	return Broker{r, name}
}

// Kill sends SIGKILL and waits.
func (b Broker) Kill() { b.script("stop.sh", "--kill", b.name) }

// Stop lets the broker shut down.
func (b Broker) Stop() { b.script("stop.sh", b.name) }

// Start returns when the broker accepts connections.
func (b Broker) Start() { b.script("start.sh", b.name) }

// script expects the test in a folder such as integration/kills/order.
func (b Broker) script(name string, args ...string) {
	output, err := exec.Command("../../services/"+name, args...).CombinedOutput()
	if err != nil {
		b.run.Errorf("%s %v: %v\n%s", name, args, err, output)
	}
}
