package kafkamessage_test

import (
	"crypto/tls"
	"crypto/x509"
	"io"
	"net"
	"net/http/httptest"
	"testing"

	"github.com/ThreeDotsLabs/watermill-kafka/v3/pkg/kafka"
	"github.com/stretchr/testify/require"
)

// Every connection of the subscriber uses the settings of Sarama's configuration.
func TestTLS(t *testing.T) {
	t.Parallel()
	topic := newTopic(t, 1)
	topic.publish("a1", "b1")
	server := httptest.NewTLSServer(nil)
	defer server.Close()
	secure := *topic.config
	secure.Net.TLS.Enable = true
	secure.Net.TLS.Config = &tls.Config{RootCAs: x509.NewCertPool(), MinVersion: tls.VersionTLS12}
	secure.Net.TLS.Config.RootCAs.AddCert(server.Certificate())
	secure.Net.Proxy.Enable = true
	secure.Net.Proxy.Dialer = terminator{&tls.Config{Certificates: server.TLS.Certificates, MinVersion: tls.VersionTLS12}}

	messages := topic.subscribe(topic.subscriber(2, func(c *kafka.SubscriberConfig) { c.OverwriteSaramaConfig = &secure }))

	require.ElementsMatch(t, []string{"a1", "b1"}, take(t, 2, messages))
	topic.awaitCommitted(2)
}

func TestLogin(t *testing.T) {
	t.Parallel()
	topic := newTopic(t, 1)
	topic.publish("a1", "b1")
	config := *topic.config
	config.Net.SASL.Enable, config.Net.SASL.User, config.Net.SASL.Password = true, "idempotency", "idempotency"

	messages := topic.subscribe(topic.subscriber(2, func(c *kafka.SubscriberConfig) {
		c.Brokers, c.OverwriteSaramaConfig = addresses(t, "IDEMPOTENCY_KAFKA_LOGIN_BROKERS"), &config
	}))

	require.ElementsMatch(t, []string{"a1", "b1"}, take(t, 2, messages))
	topic.awaitCommitted(2)
}

// terminator speaks TLS in place of Kafka.
type terminator struct{ config *tls.Config }

// Dial returns a connection that closes when the client or Kafka does.
func (t terminator) Dial(network, address string) (net.Conn, error) {
	kafka, err := net.Dial(network, address)
	if err != nil {
		return nil, err
	}
	client, end := net.Pipe()
	server := tls.Server(end, t.config)
	forward := func(to, from net.Conn) {
		_, _ = io.Copy(to, from)
		_, _ = kafka.Close(), end.Close()
	}
	go forward(kafka, server)
	go forward(server, kafka)
	return client, nil
}
