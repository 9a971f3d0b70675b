package operator

import "context"

// readCommand defines a CLI command that changes nothing. The other commands are the [actions].
type readCommand struct {
	// idLabels names the command's arguments, all of which are IDs.
	idLabels []string

	// optionalArgs is how many of the last arguments may be left out.
	optionalArgs int

	// alwaysPrintsJSON is true if the output is JSON even without --json.
	alwaysPrintsJSON bool

	// run executes the command. subject is what to inspect, and item selects a group or message
	// within it. An argument that wasn't given is empty.
	run func(ctx context.Context, c *cli, subject, item string) error
}

func (r readCommand) accepts(args []string) bool {
	maxArgs := len(r.idLabels)
	minArgs := maxArgs - r.optionalArgs
	return minArgs <= len(args) && len(args) <= maxArgs
}

// readCommands maps each read-only command's name to its definition.
var readCommands = map[string]readCommand{
	"status": {
		run: func(ctx context.Context, c *cli, _, _ string) error {
			return c.runStatus(ctx)
		},
	},
	"version": {
		run: func(_ context.Context, c *cli, _, _ string) error {
			return c.runVersion()
		},
	},
	"event": {
		idLabels: []string{"ID"},
		run: func(ctx context.Context, c *cli, id, _ string) error {
			return c.runEvent(ctx, id)
		},
	},
	"parked": {
		idLabels: []string{"ID"},
		run: func(ctx context.Context, c *cli, id, _ string) error {
			return c.runParked(ctx, id)
		},
	},
	changesName: {
		idLabels: kindHandler.idLabels(),
		run: func(ctx context.Context, c *cli, subscriberID, _ string) error {
			return c.runChanges(ctx, subscriberID)
		},
	},
	"export": {
		idLabels:         kindHandler.idLabels(),
		alwaysPrintsJSON: true,
		run: func(ctx context.Context, c *cli, nameOrID, _ string) error {
			return c.runExport(ctx, nameOrID, anyGroup)
		},
	},
	"group": {
		idLabels: kindGroup.idLabels(),
		run: func(ctx context.Context, c *cli, nameOrID, groupID string) error {
			return c.runGroup(ctx, nameOrID, groupID)
		},
	},
	"outbox": {
		idLabels:     kindOutbox.idLabels(),
		optionalArgs: 1,
		run: func(ctx context.Context, c *cli, name, number string) error {
			return c.runOutbox(ctx, name, number)
		},
	},
}
