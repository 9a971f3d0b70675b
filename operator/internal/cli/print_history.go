package cli

import (
	"cmp"
	"fmt"
	"strconv"
	"strings"

	"github.com/watermill-idempotency/idempotency/internal/cmdline"
	"github.com/watermill-idempotency/idempotency/operator/internal/change"
	"github.com/watermill-idempotency/idempotency/operator/internal/display"
	"github.com/watermill-idempotency/idempotency/operator/internal/report"
)

// progressMarks make unfinished steps stand out in the first column.
var progressMarks = map[report.Progress]string{report.ProgressStuck: "!!", report.ProgressWaiting: ".."}

// printHistory prints nothing if h is nil.
func (p printer) printHistory(h *report.History) error {
	if h == nil {
		return nil
	}

	fmt.Fprintf(p.out, "Ordering key %s: %s\n", display.Line(h.OrderingKey), h.Summary())

	steps := newTextTable("", "TIME", "HANDLER OR TOPIC", "EVENT, CALL OR MESSAGE", "STATE")
	for _, step := range h.Steps {
		at := emptyCell
		if !step.Time.IsZero() {
			at = display.ExactTime(step.Time)
		}
		owner := display.Line(cmp.Or(step.SubscriberID, step.Topic, emptyCell))
		steps.addRow(progressMarks[step.Progress], at, owner, report.EventName(step.Subject()), describeStep(step))
	}
	err := p.printTables(steps)

	for _, step := range h.Steps {
		if step.IsStuck() || step.Error != "" {
			p.printStepDetails(step)
		}
	}
	if !h.Earlier.IsZero() {
		command := cmdline.FormatWithFlags([]string{"event", h.OrderingKey}, "--before", h.EarlierArg())
		fmt.Fprintln(p.out, "\nFor earlier steps, run:", command)
	}
	if len(h.Gaps) > 0 {
		fmt.Fprintln(p.out, "\n"+strings.Join(h.Gaps, "\n"))
	}

	fmt.Fprintln(p.out, "\nThis history leaves out:\n  "+strings.Join(h.Limits, "\n  "))
	return err
}

func describeStep(step report.Step) string {
	switch {
	case step.Change != nil:
		return change.AuditClause(*step.Change)
	case step.Behind > 0:
		return step.State + ", with " + display.Plural(step.Behind, "event") + " behind it"
	default:
		return step.State
	}
}

func (p printer) printStepDetails(step report.Step) {
	fmt.Fprintf(p.out, "\n%s: %s\n", report.EventName(step.Subject()), step.State)
	p.printLineField("handler", step.SubscriberID)
	p.printEscapedField("error", display.Summary(step.Error))
	p.printEscapedField("details", detailsCommand(step))
}

// detailsCommand returns the command that explains a step and says how to repair it.
func detailsCommand(step report.Step) string {
	switch step.Kind {
	case report.StepParked:
		return cmdline.Format("parked", fmt.Sprintf("%+d", step.Number))
	case report.StepOutbox, report.StepSetAside:
		return cmdline.Format("outbox", step.Outbox, strconv.FormatInt(step.Number, 10))
	case report.StepDelayed, report.StepAwaited:
		return cmdline.Format("status")
	case report.StepFailed, report.StepCall, report.StepUnpublished, report.StepChange:
	}
	return cmdline.Format("event", step.Subject())
}
