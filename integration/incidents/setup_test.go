package incidents

import (
	"os"
	"path/filepath"
	"regexp"
	"strings"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/testkit/manualtest"
)

// The other drills set runbookVariables themselves, so this one checks that a reader ends up with the same values.
func variablesAreExported(d *drill) {
	putBack := string(must(os.ReadFile(filepath.Join(scriptsDir, "put-back.sql"))))
	script := []string{find(d.t, `"(export PUT_BACK_SQL=.*?)"`, putBack)}

	// A reader runs all of these blocks in one session, so a later one mustn't overwrite an earlier value.
	onlyExports := regexp.MustCompile(`^(export .*\n)+$`)
	for _, block := range manualtest.Blocks(d.t, "sh", "export ") {
		isRunbook := block.Page == "docs/guides/recover.md" || block.Page == "docs/guides/replay.md"
		if isRunbook && onlyExports.MatchString(block.Code) {
			script = append(script, block.Code)
		}
	}
	file := d.writeFile("exports.sh", strings.Join(append(script, "env"), "\n"))

	require.Subset(d.t, strings.Split(d.succeed("env -i sh -e "+file), "\n"), runbookVariables)
}

func variableIsMissing(d *drill) {
	d.exec(parcelTable)
	d.deliver(labels, wrongLabel, "a")
	d.deliver(printLabels, wrongParcel, labelCreatedID("a"))
	d.createSchema()

	d.requireVariables(d.block("prepare.sql"))
	d.requireVariables(d.usage("t.subscriber_id = c.subscriber_id"))
	d.requireVariables(d.block("undo-downstream.sql"))
	d.requireVariables(d.undoBlock())

	d.undo()
	d.requireVariables(d.usage("put-back.sql"))

	d.deliver(labels, rightLabel, "a")
	d.requireVariables(d.block("count-missing.sql"))
	d.requireVariables(d.dropBlock())
	d.finish([]string{labels}, "a")
}

// requireVariables checks that a block fails and changes nothing if any variable it passes to a script is empty or left out.
func (d *drill) requireVariables(block string) {
	d.t.Helper()
	snapshot := func() map[string][]string {
		rows := make(map[string][]string)
		for _, table := range []string{"label", "parcel", "idempotency_claim", "undone.claim", "undone.row_match", "undone.this_recovery"} {
			rows[table] = d.rows(table)
		}
		return rows
	}
	before := snapshot()

	options := regexp.MustCompile(`-v \w+="\$(\w+)"`).FindAllStringSubmatch(block, -1)
	require.NotEmpty(d.t, options)
	for _, match := range options {
		option, variable := match[0], match[1]
		d.fail("unset "+variable+"\n"+block, "ERROR")
		d.fail(strings.ReplaceAll(block, option, ""), "ERROR")
		require.Equal(d.t, before, snapshot(), option)
	}
}

// The person has copied only some of the files.
func includesAreMissing(d *drill) {
	d.deliver(labels, wrongLabel, "a")
	d.undo()
	require.NoError(d.t, os.RemoveAll(filepath.Join(d.dir, "include")))
	require.NoError(d.t, os.Remove(filepath.Join(d.dir, "check.sql")))

	d.fail(d.dropBlock(), "settings.sql")
	d.fail(d.undoBlock(), "settings.sql")
	require.Equal(d.t, 1, d.count("undone.label"))
}

func exportIsIncomplete(d *drill) {
	save := "rm -rf saved\n" + d.block("restore-save.sql")
	check := d.block("restore-check.sql")
	d.deliver(labels, rightLabel, "a")

	d.fail(save, "invalid input syntax")
	require.NoFileExists(d.t, filepath.Join(d.dir, "saved", "calls.csv"))

	d.export("SAVE_FROM=2999-01-01")
	d.succeed(save)
	d.fail(check, "claims.csv is empty")

	// A damaged table fails the export, but the other tables are still saved.
	d.export("SAVE_FROM=" + d.since)
	d.exec("drop table idempotency_call")
	d.fail(save, "some files in saved are incomplete")
	require.Equal(d.t, "0\n", d.succeed(check))
}

func returnedMessageIsCounted(d *drill) {
	d.exec("insert into idempotency_produced_message values ('" + labels + "', 'a', 0, '', '{}', '')")
	require.Equal(d.t, "1\n", d.runBlock(countReturned))
}
