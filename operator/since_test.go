package operator_test

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestSinceReadsTheTimesOfOtherTools(t *testing.T) {
	t.Parallel()
	s := newPausedSite(t)

	for _, text := range []string{
		"2020-03-01T21:30:00.000Z", "2020-03-01T21:30:00Z\r\n", "2020-03-01T21:30Z", "2020-03-01 21:30 UTC", "2020-03-01 22:30+01",
		"2020-03-01 21:30:00 UTC", "2020/03/01 22:30:00.000001 +01:00",
		"2020-03-02 05:30:00.5 +0800 CST m=+0.001", "2020-03-02 01:30:00 +0400 +04", "2020-03-01 21:30:00 +0000 UTC",
		"2020-03-01 22:30:00.123456+01", "2020-03-02 03:00:00+05:30", "2020-03-01 18:00:00-03:30",
		"Sun Mar 1 14:30:00 2020 -0700", "2020-03-02 03:00:00 +0530", "Sun, 1 Mar 2020 22:30:00 +0100", "Sun, 01 Mar 2020 21:30:00 GMT",
		"Sun Mar  1 21:30:00 UTC 2020", "Sun Mar  1 22:30:00 CET 2020", "Sun Mar  1 18:30:00 -03 2020", "Mon Mar  2 03:15:00 +0545 2020",
		"Sun Mar  1 04:30:00 PM EST 2020", "Mon Mar  2 12:30:00 AM +03 2020", "Sun 01 Mar 2020 09:30:00 PM UTC",
		"Sun  1 Mar 21:30:00 GMT 2020", "Mon 02 Mar 2020 08:30:00 AEDT", "2020-03-01T14:30:00,000000001-07:00", "2020-03-01T22:30:00+0100",
	} {
		out, err := s.answer(t, "", "forget", label, "--since", text)
		require.Contains(t, out, "since 2020-03-01 21:30:00 UTC", "%q: %v", text, err)
	}
}

func TestSinceRefusesAnUncertainTime(t *testing.T) {
	t.Parallel()
	s := newPausedSite(t)

	for _, text := range []string{
		"", "2020-03-01", "2020-03-01 21:30:00", "2020/03/01 21:30:00", "Sun Mar 1 21:30:00 2020", "Sun Mar  1 09:30:00 PM 2020",
		"Sun Mar  1 21:30:00 CST 2020", "Sun Mar  1 21:30:00 PST 2020", "2020-03-01 21:30:00 IST", "2020-03-01 21:30:00 GMT+1",
		"2020-03-01 21:30:00 UTC +01", "2020-03-01 09:30:00 +0100 PM", "03/01/2020 21:30:00 UTC", "0001-01-01T00:00:00Z", "2999-03-01T21:30:00Z",
	} {
		s.refuses(t, "a time in the past with a time zone, such as 2026-03-01T09:30:00.000Z", "forget", label, "--since", text)
	}
	for _, text := range []string{"2020-03-01 21:30:00 UTC", "Sun Mar 1 14:30:00 2020 -0700"} {
		s.refuses(t, "in quotes", append([]string{"forget", label, "--since"}, strings.Fields(text)...)...)
	}
	require.Contains(t, s.run(t, "--help"), "2026-03-01T09:30:00.000Z")
}
