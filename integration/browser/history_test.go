package browser_test

import (
	"net/http/httptest"
	"strings"
	"testing"

	_ "github.com/jackc/pgx/v5/stdlib"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/integration/internal/dbtest"
	"github.com/watermill-idempotency/idempotency/integration/internal/historytest"
)

func TestTimelineShowsTheStuckStep(t *testing.T) {
	t.Parallel()
	shop, b := historytest.OpenShop(t, dbtest.PGX, nil), startBrowser(t)
	shop.PlaceFourOrders()
	long := strings.Repeat("4", 300)
	shop.Place(long, historytest.Fine)
	site := httptest.NewServer(historytest.UI(shop.Store))
	t.Cleanup(site.Close)

	const (
		fitsTheWindow = "document.documentElement.scrollWidth <= innerWidth"
		stuckBox      = "document.querySelector('#stuck').getBoundingClientRect()"
		standsOut     = "new Set([...document.querySelectorAll('ol li')].map(li => getComputedStyle(li).backgroundColor)).size"
	)
	for _, width := range []int{1366, 320} {
		b.call("Emulation.setDeviceMetricsOverride", object{"width": width, "height": 568, "deviceScaleFactor": 1, "mobile": false})

		for _, order := range []string{"4711", long} {
			b.open(site.URL + "?event=" + order)
			require.Equal(t, true, b.eval(fitsTheWindow), width)
			require.EqualValues(t, 1, b.eval(standsOut))
		}

		for order, details := range map[string]string{"4712": "invalid zip", "4713": "payment.capture", "4714": "the broker's limit"} {
			b.open(site.URL + "?event=" + order)
			require.Equal(t, true, b.eval(fitsTheWindow), width)
			require.EqualValues(t, 2, b.eval(standsOut))

			b.eval("document.querySelector('a[href=\"#stuck\"]').click()")
			b.wait(stuckBox + ".top >= 0 && " + stuckBox + ".top < innerHeight / 2")

			b.follow(func() { b.eval("document.querySelector('#stuck a').click()") })
			require.Contains(t, b.text(), details)
			require.Equal(t, true, b.eval(fitsTheWindow), width)
			require.NotZero(t, b.eval("document.querySelectorAll('main a[href*=\"do=\"], main button').length"))
		}
	}
}
