package browser_test

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/testkit/operatortest"
)

func TestStuckOutboxInBrowser(t *testing.T) {
	t.Parallel()
	site, b := operatortest.NewSite(t), startBrowser(t)
	b.call("Emulation.setDeviceMetricsOverride", object{"width": 360, "height": 740, "deviceScaleFactor": 1, "mobile": true})
	site.BlockOutbox(t, "labels")
	site.Exec(t, "update idempotency_change set position = position || repeat('x', 900)")

	b.open(site.URL)

	require.Contains(t, b.text(), "no queue for labels")
	require.EqualValues(t, 360, b.eval("document.documentElement.scrollWidth"))
	b.click("Message 1")
	require.Contains(t, b.text(), "payload labels")
	require.Greater(t, b.eval("document.querySelector('main nav').getBoundingClientRect().top - document.querySelector('h2').getBoundingClientRect().bottom"), 8.0)
}
