package migrations

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"
)

// These patterns match the paths of the migrations that a tool applies. Only Flyway and the tools with a subfolder for each
// migration read subfolders.
var (
	golangMigrateName = regexp.MustCompile(`^\d+_[^/]*\.up\.[^/]*$`)
	gooseName         = regexp.MustCompile(`^\d+_[^/]*\.(sql|go)$`)
	otherToolName     = regexp.MustCompile(`^([^/]*|\d+[_-].*|.*/V\d[^/]*)\.sql$`)
)

var (
	gooseUp   = regexp.MustCompile(`(?i)\+goose\s+up|pressly/goose`)
	gooseDown = regexp.MustCompile(`(?is)\+goose\s+down.*`)
	comment   = regexp.MustCompile(`--.*|(?s:/\*.*?\*/)`)
	word      = regexp.MustCompile(`[\pL\d_]+`)
	// Flyway puts a letter before the number.
	number = regexp.MustCompile(`^[VUB]?\d+`)
	// A subfolder that has nothing but a number is more likely a year than a migration.
	numberedName = regexp.MustCompile(`^\d+([_-].*/|[^/]*\.(sql|go))$|(^|/)[VUB]\d[^/]*\.sql$`)
)

// downScript has a statement, because some drivers refuse an empty query.
const downScript = `-- The tables stay. Without them, old events would count as new, and parked events would be lost.
select 1;
`

// folder holds the migrations of a service.
type folder struct {
	dir string
	// all has the files and subfolders at any depth.
	all []file
	// reads is the pattern of the folder's tool, and applied has the files that it executes on its way up.
	reads   *regexp.Regexp
	applied []file
	// extension ends the name of a new file.
	extension string
}

type file struct {
	// name is a path within the folder.
	name, text string
	// words is the SQL on the way up, in the form of [wordsOf].
	words string
}

// readFolder treats a missing folder as an empty one.
func readFolder(dir string) (folder, error) {
	all, err := readFiles(dir, "")
	if err != nil {
		return folder{}, err
	}
	f := folder{dir: dir, all: all, extension: ".sql"}
	ups := slices.DeleteFunc(slices.Clone(all), file.isDown)
	f.reads = toolOf(ups)
	f.applied = slices.DeleteFunc(ups, func(c file) bool { return !f.reads.MatchString(c.name) })
	if f.reads == golangMigrateName {
		f.extension = ".up" + path.Ext(f.applied[0].name)
	} else if f.reads == otherToolName && !slices.ContainsFunc(f.applied, func(c file) bool { return c.isNumbered() && !c.isForGolangMigrate() }) {
		// The tool is unknown, but golang-migrate, goose and bun read such a file.
		f.extension = ".up.sql"
	}
	return f, nil
}

// readFiles lists a subfolder at any depth, with the texts of Go files and migrations. It passes over subfolders that it cannot read.
func readFiles(dir, subfolder string) (all []file, err error) {
	entries, err := os.ReadDir(filepath.Join(dir, subfolder))
	if err != nil && subfolder == "" && !errors.Is(err, fs.ErrNotExist) {
		return nil, err
	}
	for _, entry := range entries {
		c := file{name: path.Join(subfolder, entry.Name())}
		switch {
		case strings.HasPrefix(entry.Name(), "."):
			continue
		case entry.IsDir():
			c.name += "/"
			inner, err := readFiles(dir, c.name)
			if err != nil {
				return nil, err
			}
			all = append(all, inner...)
		case c.isForGolangMigrate(), otherToolName.MatchString(c.name), subfolder == "" && path.Ext(c.name) == ".go":
			content, err := os.ReadFile(filepath.Join(dir, c.name)) //nolint:gosec // The user names the folder.
			if err != nil {
				return nil, err
			}
			c.text, c.words = string(content), wordsOf(gooseDown.ReplaceAllString(string(content), ""))
		}
		all = append(all, c)
	}
	return all, nil
}

// toolOf returns the pattern of the tool that the files are for. The service's own files decide, because earlier releases wrote files
// for goose into any folder.
func toolOf(all []file) *regexp.Regexp {
	own := slices.DeleteFunc(slices.Clone(all), file.isOfLibrary)
	switch {
	// Goose would fail on such a file.
	case slices.ContainsFunc(all, func(c file) bool { return c.isForGolangMigrate() && !gooseUp.MatchString(c.text) }):
		return golangMigrateName
	case slices.ContainsFunc(own, file.isForGoose):
		return gooseName
	case slices.ContainsFunc(own, file.isForGolangMigrate):
		return golangMigrateName
	case slices.ContainsFunc(own, file.isNumbered):
		return otherToolName
	case slices.ContainsFunc(all, file.isForGolangMigrate):
		return golangMigrateName
	case slices.ContainsFunc(all, file.isForGoose):
		return gooseName
	}
	return otherToolName
}

var libraryName = regexp.MustCompile(`_idempotency(_parking)?(_\d+)?\.`)

func (c file) isOfLibrary() bool { return libraryName.MatchString(c.name) }

func (c file) isNumbered() bool { return numberedName.MatchString(c.name) }

// isAsWritten reports whether a file still has the name and the header that the library gave it.
func (c file) isAsWritten() bool {
	return c.isOfLibrary() && gooseName.MatchString(c.name) && strings.HasPrefix(c.text, "-- +goose Up")
}

func (c file) isDown() bool { return strings.Contains(c.name, ".down.") }

func (c file) isForGoose() bool {
	return gooseUp.MatchString(c.text) && gooseName.MatchString(c.name) && !c.isForGolangMigrate()
}

func (c file) isForGolangMigrate() bool { return golangMigrateName.MatchString(c.name) }

// concurrentStep matches step 2 of earlier releases, which cannot run as one query.
var concurrentStep = regexp.MustCompile(`idempotency_claim_age;\s+create index concurrently`)

// failingFile returns the name of a file that a user has renamed for golang-migrate, but that leaves a new database dirty.
func (f folder) failingFile() string {
	for _, c := range f.applied {
		if c.isForGolangMigrate() && concurrentStep.MatchString(c.text) {
			return c.name
		}
	}
	return ""
}

// has reports whether the folder's tool executes a step. It looks for the start of the step's first statement, because users rename,
// merge and format their files.
func (f folder) has(step string) bool {
	step = comment.ReplaceAllString(step, "")
	start := wordsOf(step[:strings.IndexAny(step+";", "(;")])
	return slices.ContainsFunc(f.applied, func(c file) bool { return strings.Contains(c.words, start) })
}

// optionalWords do not change what a statement creates. The last two are default schemas.
var optionalWords = []string{"if", "not", "exists", "concurrently", "public", "main"}

// wordsOf returns the words of SQL in lower case, with a space before and after each.
func wordsOf(text string) string {
	words := word.FindAllString(strings.ToLower(comment.ReplaceAllString(text, " ")), -1)
	words = slices.DeleteFunc(words, func(w string) bool { return slices.Contains(optionalWords, w) })
	return " " + strings.Join(words, " ") + " "
}

// add writes a migration that follows all others, and returns its name.
func (f folder) add(script string) (string, error) {
	if err := os.MkdirAll(f.dir, 0o755); err != nil { //nolint:gosec // Others may read it.
		return "", err
	}
	name := f.nextNumber(time.Now().UTC()) + "_idempotency"
	err := os.WriteFile(filepath.Join(f.dir, name+f.extension), []byte(script), 0o644) //nolint:gosec // Others may read it.
	hasDownFiles := slices.ContainsFunc(f.all, func(c file) bool { return c.isDown() && !strings.Contains(c.name, "/") })
	if rest, isUp := strings.CutPrefix(f.extension, ".up"); err == nil && isUp && hasDownFiles {
		err = os.WriteFile(filepath.Join(f.dir, name+".down"+rest), []byte(downScript), 0o644) //nolint:gosec // Others may read it.
	}
	return name + f.extension, err
}

// nextNumber follows the folder's migrations. Files that the tool ignores only reserve their numbers, because a stray timestamp
// would end the sequence.
func (f folder) nextNumber(now time.Time) string {
	var last string
	var highest uint64
	inUse := make(map[string]bool)
	for _, c := range f.all {
		digits := digitsOf(c.name)
		inUse[strings.TrimLeft(digits, "0")] = true
		// Bun has migrations in Go beside files that look like those of golang-migrate.
		isMigration := f.reads.MatchString(strings.Replace(c.name, ".down.", ".up.", 1)) ||
			c.isNumbered() && (f.reads == otherToolName || path.Ext(c.name) == ".go")
		if n, err := strconv.ParseUint(digits, 10, 63); err == nil && isMigration && n >= highest {
			last, highest = digits, n
		}
	}
	next := numberAfter(last, now)
	for inUse[strings.TrimLeft(next, "0")] {
		next = numberAfter(next, now)
	}
	return next
}

func digitsOf(name string) string { return strings.TrimLeft(number.FindString(path.Base(name)), "VUB") }

// numberAfter continues a sequence, or returns the present time in the form of the last number.
func numberAfter(last string, now time.Time) string {
	const layout, dateDigits = "20060102150405", 8
	if last == "" {
		return now.Format(layout)
	}
	// A number that ends with 60 seconds is not a time for goose.
	if at, err := time.Parse(layout, last); err == nil {
		return max(now.Format(layout), at.Add(time.Second).Format(layout))
	}
	n, _ := strconv.ParseUint(last, 10, 64)
	following := fmt.Sprintf("%0*d", len(last), n+1)
	for _, clock := range []string{now.Format(layout), strconv.FormatInt(now.UnixNano(), 10)} {
		if len(last) >= dateDigits && len(last) <= len(clock) && last[0] == clock[0] {
			return max(following, clock[:len(last)])
		}
	}
	return following
}

// leftToDo says what the folder's tool needs for a file of the library, or returns "" for golang-migrate and goose. For an older file,
// it returns only what the file itself shows to be undone.
func (f folder) leftToDo(name string, isNew bool) string {
	// A sign of a tool is in the path of a file, or in its text below that.
	has := func(sign string) bool {
		pattern := regexp.MustCompile(sign)
		return slices.ContainsFunc(f.all, func(c file) bool { return !c.isOfLibrary() && pattern.MatchString(c.name+"\n"+c.text) })
	}
	const guide = ", as docs/guides/orms.md of the library shows"
	switch {
	case isNew && has(`^atlas\.sum\n`):
		return `run "atlas migrate hash"; Atlas drops the tables unless you exclude "idempotency_*" and skip drop_table in atlas.hcl` + guide
	case f.reads == gooseName:
		return ""
	case isNew && has(`^\d+_.*\.(go|tx\.up\.sql)\n|uptrace/bun/migrate|--bun:split`):
		return `for bun, let Migrations.Discover find the file, and exclude "idempotency_%" if you use AutoMigrator` + guide
	case f.reads == golangMigrateName:
		return ""
	case has(`^(.*/)?[VB]\d.*__.*\.sql\n`):
		return "Flyway skips the file; rename it to V" + digitsOf(name) + "__idempotency.sql"
	case has(`--\s*migrate:up`):
		return `dbmate refuses the file; add the line "-- migrate:up" at its start, and "-- migrate:down" at its end`
	case has(`--\s*\+migrate Up`):
		return `sql-migrate refuses the file; replace each "+goose" in it by "+migrate"`
	case has(`^\d+[_-].*/.*\.sql\n`):
		return "your tool has a subfolder for each migration; move the file into a new one, and name both like the others"
	case isNew && has(`^.*\.sql\n`):
		return "the file is for golang-migrate or goose; give it the name and the header that your tool needs, and check that it is applied"
	}
	return ""
}
