package browser_test

import (
	"bufio"
	"bytes"
	"cmp"
	"image"
	"image/color"
	"image/draw"
	"image/png"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
)

// TestPictures makes the manual's pictures from the shop of make operate. Install the font Inter first, so that they look as before.
func TestPictures(t *testing.T) {
	t.Parallel()
	if os.Getenv("UPDATE_PICTURES") == "" {
		t.Skip("to replace the manual's pictures, set UPDATE_PICTURES=1")
	}
	address, b := startExample(t), startBrowser(t)
	b.call("Emulation.setDeviceMetricsOverride", object{"width": pictureWidth, "height": 600, "deviceScaleFactor": 1, "mobile": false})
	b.call("Emulation.setScrollbarsHidden", object{"hidden": true})
	b.stopClock()
	await.True(t, func() bool {
		b.open(address)
		return strings.Contains(b.text(), "12 events waiting for a service")
	})
	const wholePage = "document.documentElement.scrollHeight"

	b.savePicture("operate-dark.png", "dark", wholePage)
	b.savePicture("operate-light.png", "light", wholePage)

	// The README has room for two cards, and shows those with buttons.
	b.eval("document.querySelectorAll('section').forEach(card => card.querySelector('nav') || card.remove())")
	b.savePicture("operate-readme.png", "light", "document.querySelectorAll('section')[1].getBoundingClientRect().bottom + 24")

	b.click("order-placed/O-48220")
	b.savePicture("operate-event.png", "light", wholePage)

	b.open(address + "?event=O-48220")
	b.savePicture("operate-history.png", "light", "document.querySelector('.history').getBoundingClientRect().bottom + 24")
}

const pictureWidth = 1000

// startExample returns the address of the page.
func startExample(t *testing.T) string {
	t.Helper()
	program := filepath.Join(t.TempDir(), "operate")
	output, err := exec.CommandContext(t.Context(), "go", "build", "-C", "../../examples", "-o", program, "./operate").CombinedOutput()
	require.NoError(t, err, "%s", output)
	cmd := exec.CommandContext(t.Context(), program)
	stdout, err := cmd.StdoutPipe()
	require.NoError(t, err)
	require.NoError(t, cmd.Start())
	t.Cleanup(func() { _ = cmd.Wait() })
	line, err := bufio.NewReader(stdout).ReadString('\n')
	require.NoError(t, err)
	return strings.TrimSpace(strings.TrimPrefix(line, "Open the web UI:"))
}

// savePicture saves the top of the page in the manual. The height is a JavaScript expression.
func (b *browser) savePicture(name, colourScheme, height string) {
	b.t.Helper()
	require.Equal(b.t, "SQLite in memory", b.eval("document.querySelector('#database').textContent"), "a file would show a path of this machine")
	b.call("Emulation.setEmulatedMedia", object{"features": []object{{"name": "prefers-color-scheme", "value": colourScheme}}})
	b.eval("document.body.style.fontFamily = 'Inter, system-ui'")
	clip := object{"x": 0, "y": 0, "width": pictureWidth, "height": b.eval(height), "scale": 1}
	picture, err := png.Decode(bytes.NewReader(b.call("Page.captureScreenshot", object{"clip": clip, "captureBeyondViewport": true}).Result.Data))
	require.NoError(b.t, err)
	var file bytes.Buffer
	require.NoError(b.t, (&png.Encoder{CompressionLevel: png.BestCompression}).Encode(&file, withPalette(picture)))
	require.NoError(b.t, os.WriteFile(filepath.Join("../../docs", name), file.Bytes(), 0o600))
}

// withPalette keeps the 256 most common colours, so that the file is small.
func withPalette(picture image.Image) image.Image {
	bounds, pixels := picture.Bounds(), map[color.Color]int{}
	for y := range bounds.Dy() {
		for x := range bounds.Dx() {
			pixels[picture.At(x, y)]++
		}
	}
	colours := slices.SortedFunc(maps.Keys(pixels), func(a, b color.Color) int { return cmp.Compare(pixels[b], pixels[a]) })
	small := image.NewPaletted(bounds, colours[:min(len(colours), 256)])
	draw.Draw(small, bounds, picture, image.Point{}, draw.Src)
	return small
}
