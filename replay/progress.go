package replay

import (
	"fmt"
	"io"
	"os"
	"strings"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/cmdline"
)

const (
	barWidth = 20

	// A terminal's bar is redrawn in place, whereas a log gets a line each time.
	terminalInterval = 200 * time.Millisecond
	logInterval      = 10 * time.Second
)

// progress is a progress bar.
type progress struct {
	out        io.Writer
	label      string
	isTerminal bool

	done, total      int
	beganAt, drawnAt time.Time
	isOpen           bool
}

func newProgress(out io.Writer, label string, total int) *progress {
	p := &progress{out: out, label: cmdline.Escape(label, nil), total: total, beganAt: time.Now()}

	if file, ok := out.(*os.File); ok {
		info, err := file.Stat()
		p.isTerminal = err == nil && info.Mode()&os.ModeCharDevice != 0
	}

	if !p.isTerminal {
		p.drawnAt = p.beganAt
	}
	p.set(0)
	return p
}

func (p *progress) set(done int) {
	p.done, p.isOpen = done, true

	interval := logInterval
	if p.isTerminal {
		interval = terminalInterval
	}
	if time.Since(p.drawnAt) >= interval {
		p.draw(false)
	}
}

// end draws the bar's last state, and leaves the cursor on a new line.
func (p *progress) end() {
	if p.isOpen {
		p.draw(true)
		p.isOpen = false
	}
}

func (p *progress) draw(isLast bool) {
	p.drawnAt = time.Now()

	filled := barWidth * p.done / max(p.total, 1)
	line := fmt.Sprintf("%s [%-*s] %d of %d events", p.label, barWidth, strings.Repeat("#", filled), p.done, p.total)
	if p.done > 0 && !isLast {
		left := time.Since(p.beganAt) / time.Duration(p.done) * time.Duration(p.total-p.done)
		line += ", " + left.Round(time.Second).String() + " left"
	}

	if p.isTerminal {
		line = "\r" + line + "\x1b[K"
	}
	if isLast || !p.isTerminal {
		line += "\n"
	}
	_, _ = fmt.Fprint(p.out, line)
}
