package idempotency_test

import (
	"cmp"
	"encoding/json"
	"strings"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
)

// In these envelopes, SEND stands for what changes each time the producer publishes the event E-1.
const (
	fromSNS = `{"Type":"Notification","MessageId":"m-SEND","SequenceNumber":"SEND","TopicArn":"arn:aws:sns:eu-north-1:1:orders",
		"Message":"{\"cents\":100}","Timestamp":"2027-01-08T10:00:0SENDZ","SignatureVersion":"1","Signature":"sSEND",
		"SigningCertURL":"https://example.com/SEND.pem","UnsubscribeURL":"https://example.com/SEND","MessageAttributes":{
		"event_id":{"Type":"String","Value":"E-1"},"_watermill_message_uuid":{"Type":"String","Value":"u-SEND"},
		"kind":{"Type":"String","Value":"Placed"}}}`
	fromEventBridge = `{"version":"0","id":"b-SEND","detail-type":"Placed","source":"shop","account":"1",
		"time":"2027-01-08T10:00:0SENDZ","region":"eu-north-1","resources":[],"detail":{"eventId":"E-1","cents":100}}`
	fromAWSService  = `{"version":"0","id":"E-1","detail-type":"Placed","source":"aws.s3","time":"2027-01-08T10:00:00Z","detail":{"cents":100}}`
	fromMassTransit = `{"messageId":"E-1","requestId":null,"conversationId":"c-SEND","sourceAddress":"amazonsqs://eu/bus_SEND",
		"messageType":["urn:message:Shop:Placed"],"message":{"cents":100},"sentTime":"2027-01-08T10:00:0SENDZ",
		"headers":{"MT-Activity-Id":"SEND"},"host":{"processId":SEND,"assemblyVersion":"1.SEND.0.0"}}`
)

// envelopeKey does what the refusals advise.
func envelopeKey(msg *message.Message) (string, error) {
	var envelope struct {
		MessageAttributes map[string]struct{ Value string }
		Detail            struct{ EventID string }
		ID, MessageID     string
	}
	err := json.Unmarshal(msg.Payload, &envelope)
	return cmp.Or(envelope.MessageAttributes["event_id"].Value, envelope.Detail.EventID, envelope.ID, envelope.MessageID), err
}

func sentAs(uuid, envelope, send string) *message.Message {
	return message.NewMessage(uuid, []byte(strings.ReplaceAll(envelope, "SEND", send)))
}

func TestEnvelopeAdviceWorks(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]struct{ envelope, advice string }{
		"SNS":         {fromSNS, "WithKey with a function that returns MessageAttributes.event_id.Value"},
		"EventBridge": {fromEventBridge, `WithKey with a function that returns the producer's own event ID from the envelope's "detail"`},
		"AWS service": {fromAWSService, `or the envelope's "id" if there's none`},
		"MassTransit": {fromMassTransit, `WithKey with a function that returns the envelope's "messageId"`},
	} {
		inBubble(t, name, func(t *testing.T) {
			b := setup(t, subscriber)
			err := b.handle(sentAs("copy 1", test.envelope, "1"))
			require.ErrorIs(t, err, idempotency.ErrInvalidKey)
			require.ErrorContains(t, err, test.advice)

			for _, option := range []idempotency.Option{idempotency.WithFingerprint(nil), idempotency.WithFingerprint(sortedJSON)} {
				require.ErrorIs(t, setup(t, subscriber, option).handle(sentAs("copy 1", test.envelope, "1")), idempotency.ErrInvalidKey)
			}
			large := strings.Replace(test.envelope, ":100", ":1"+strings.Repeat("0", 1<<20), 1)
			require.ErrorIs(t, b.handle(sentAs("copy 1", large, "1")), idempotency.ErrInvalidKey)

			b = b.redeployed(t, subscriber, idempotency.WithKey(envelopeKey))
			require.NoError(t, b.handle(sentAs("copy 1", test.envelope, "1")))
			require.NoError(t, b.handle(sentAs("copy 2", test.envelope, "1")), "delivered twice")
			require.NoError(t, b.handle(sentAs("copy 3", test.envelope, "2")), "published twice")

			for old, changed := range map[string]string{":100": ":200", "Placed": "Canceled"} {
				other := sentAs("other", strings.Replace(test.envelope, old, changed, 1), "3")
				require.ErrorIs(t, b.handle(other), idempotency.ErrConflict, changed)
			}
			require.Len(t, b.store.Effects(), 1)
		})
	}
}

func TestEnvelopeKeepsTheDigestsOfOtherReleases(t *testing.T) {
	t.Parallel()
	const (
		canonical = `{"detail":1,"detail-type":"Placed","id":"SEND","source":"shop","time":"t"}`
		withoutID = `{"detail":1,"detail-type":"Placed","source":"shop","time":"t"}`
	)
	first := string(sentAs("", canonical, "1").Payload)
	require.Equal(t, digestOf(first)[8:], storedFingerprint(t, subscriber, first)[1:25], "a redelivery matches the first digest")

	stored := append(append([]byte{3}, digestOf(first)[8:]...), digestOf(withoutID)[8:]...)
	require.Equal(t, stored, storedFingerprint(t, idempotency.WithIgnoredFields("id"), first))

	idem, err := idempotency.New(claimedStore{setup(t).store, stored}, subscriber, idempotency.WithIgnoredFields("id"))
	require.NoError(t, err)

	_, err = idem.Middleware(createLabel)(content(string(sentAs("", canonical, "2").Payload)))

	require.NoError(t, err)
}
