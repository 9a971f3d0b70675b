package browser_test

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/servers"
)

// browser is one tab of a headless Chromium. It speaks the DevTools protocol over a pipe.
type browser struct {
	t       *testing.T
	to      *os.File
	answers chan answer
	session string
	id      int
}

type answer struct {
	ID     int
	Error  *struct{ Message string }
	Result struct {
		TargetID, SessionID string
		Data                []byte
		Result              struct{ Value any }
		ExceptionDetails    *struct{ Exception struct{ Description string } }
	}
}

func startBrowser(t *testing.T) *browser {
	t.Helper()
	servers.SkipIfShort(t)
	name, err := exec.LookPath("chromium")
	if err != nil {
		name, err = exec.LookPath("google-chrome")
	}
	if err != nil {
		t.Fatal("chromium is not installed; run: make test-all PARTS=browser")
	}
	theirIn, in, err := os.Pipe()
	require.NoError(t, err)
	out, theirOut, err := os.Pipe()
	require.NoError(t, err)
	cmd := exec.CommandContext(context.WithoutCancel(t.Context()), name, "--headless", "--no-sandbox", "--disable-gpu", "--disable-dev-shm-usage",
		"--no-first-run", "--disable-lcd-text", "--remote-debugging-pipe", "--user-data-dir="+t.TempDir())
	cmd.ExtraFiles = []*os.File{theirIn, theirOut} // descriptors 3 and 4
	require.NoError(t, cmd.Start())
	_, _ = theirIn.Close(), theirOut.Close()

	b := &browser{t: t, to: in, answers: make(chan answer)}
	go b.read(out)
	t.Cleanup(func() {
		b.call("Browser.close", nil)
		for range b.answers { // until it has closed the pipe
		}
		_ = cmd.Wait()
		_, _ = in.Close(), out.Close()
	})
	target := b.call("Target.createTarget", object{"url": "about:blank"}).Result.TargetID
	b.session = b.call("Target.attachToTarget", object{"targetId": target, "flatten": true}).Result.SessionID
	return b
}

type object map[string]any

func (b *browser) read(from *os.File) {
	defer close(b.answers)
	decoder := json.NewDecoder(zeroSeparated{from})
	for {
		var a answer
		if decoder.Decode(&a) != nil {
			return
		}
		if a.ID > 0 { // not an event
			b.answers <- a
		}
	}
}

// zeroSeparated turns the zero bytes between messages into spaces.
type zeroSeparated struct{ *os.File }

func (z zeroSeparated) Read(p []byte) (int, error) {
	n, err := z.File.Read(p)
	copy(p, bytes.ReplaceAll(p[:n], []byte{0}, []byte{' '}))
	return n, err
}

func (b *browser) call(method string, params object) answer {
	b.t.Helper()
	a := b.try(method, params)
	require.Nil(b.t, a.Error, "%s", method)
	return a
}

// try is call without a check of the answer.
func (b *browser) try(method string, params object) answer {
	b.t.Helper()
	b.id++
	request := object{"id": b.id, "method": method, "params": params}
	if b.session != "" && !strings.HasPrefix(method, "Browser.") {
		request["sessionId"] = b.session
	}
	text, err := json.Marshal(request)
	require.NoError(b.t, err)
	_, err = b.to.Write(append(text, 0))
	require.NoError(b.t, err)
	return await.Receive(b.t, b.answers)
}

// quote returns a JavaScript string.
func quote(s string) string {
	quoted, _ := json.Marshal(s) // which cannot fail
	return string(quoted)
}

// eval returns the value of a JavaScript expression.
func (b *browser) eval(expression string) any {
	b.t.Helper()
	a := b.call("Runtime.evaluate", object{"expression": expression, "returnByValue": true})
	require.Nil(b.t, a.Result.ExceptionDetails, "%s: %+v", expression, a.Result.ExceptionDetails)
	return a.Result.Result.Value
}

// follow runs code that leaves the page, and waits for the next one.
func (b *browser) follow(do func()) {
	b.t.Helper()
	b.eval("window.isOld = true")
	do()
	b.wait("!window.isOld && document.readyState == 'complete'")
	if strings.HasPrefix(fmt.Sprint(b.eval("location.href")), "http") {
		// A phone zooms out of a page that is too wide, so its innerWidth grows with the page.
		require.LessOrEqual(b.t, b.eval("document.documentElement.scrollWidth - document.documentElement.clientWidth"), 0.0, "the page is wider than the window")
		require.Zero(b.t, b.eval("[...document.querySelectorAll('main *')].filter(e => e.tabIndex < 0 && e.scrollHeight > e.clientHeight && getComputedStyle(e).overflowY == 'auto').length"),
			"a keyboard cannot scroll a part of the page")
	}
}

// wait waits for a condition. While the browser changes the page, there is no answer.
func (b *browser) wait(condition string) {
	b.t.Helper()
	await.True(b.t, func() bool {
		return b.try("Runtime.evaluate", object{"expression": condition, "returnByValue": true}).Result.Result.Value == true
	}, condition)
}

func (b *browser) open(url string) {
	b.t.Helper()
	b.follow(func() { b.eval("void (location = " + quote(url) + ")") })
}

// click clicks the link or button with the text.
func (b *browser) click(text string) {
	b.t.Helper()
	b.follow(func() {
		b.eval("void [...document.querySelectorAll('a, button')].find(e => e.textContent == " + quote(text) + ").click()")
	})
}

// press presses a key, such as Tab or Enter.
func (b *browser) press(key, text string) {
	b.t.Helper()
	b.call("Input.dispatchKeyEvent", object{"type": "keyDown", "key": key, "text": text, "windowsVirtualKeyCode": map[string]int{"Tab": 9, "Enter": 13}[key]})
	b.call("Input.dispatchKeyEvent", object{"type": "keyUp", "key": key})
}

// enter is click with the keyboard.
func (b *browser) enter(text string) {
	b.t.Helper()
	b.tabTo(text)
	b.follow(func() { b.press("Enter", "\r") })
}

// tabTo presses Tab until the link or button with the text visibly has the focus.
func (b *browser) tabTo(text string) {
	b.t.Helper()
	for presses := 0; b.eval("document.querySelector(':focus-visible')?.textContent") != text; presses++ {
		require.Less(b.t, presses, 50, "the keyboard does not reach %q", text)
		b.press("Tab", "")
	}
}

// text returns what a person reads.
func (b *browser) text() string {
	b.t.Helper()
	return fmt.Sprint(b.eval("document.querySelector('main').innerText"))
}
