package migrations

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"
)

// These patterns match the names of the migrations that a tool applies.
var (
	golangMigrateName = regexp.MustCompile(`^\d+_.*\.up\.`)
	gooseName         = regexp.MustCompile(`^\d+_.*\.(sql|go)$`)
	flywayName        = regexp.MustCompile(`^[VUB]\d.*__.*\.sql$`)
	otherToolName     = regexp.MustCompile(`\.sql$`)
)

var (
	gooseUp   = regexp.MustCompile(`(?i)\+goose\s+up|pressly/goose`)
	gooseDown = regexp.MustCompile(`(?is)\+goose\s+down.*`)
	comment   = regexp.MustCompile(`--.*|(?s:/\*.*?\*/)`)
	word      = regexp.MustCompile(`[\pL\d_]+`)
	// Flyway puts a letter before the number.
	number = regexp.MustCompile(`^[VUB]?(\d*)`)
	// Flyway separates the parts of a version with dots or single underscores, as in V1.1.0 or V1_2.
	flywayParts = regexp.MustCompile(`^[VUB]\d+[._]\d.*__.*\.sql$`)
)

// downScript has a statement, because some drivers refuse an empty query.
const downScript = `-- The tables stay. Without them, old events would count as new, and parked events would be lost.
select 1;
`

// folder holds the migrations of a service.
type folder struct {
	dir string
	// files has the migrations and Go files at the top, and names has the names of all files and subfolders at any depth.
	files []file
	names []string
	// reads is the pattern of the folder's tool, and applied has the files that it executes on its way up.
	reads   *regexp.Regexp
	applied []file
}

type file struct {
	name, text string
	// words is the SQL on the way up, in the form of [wordsOf].
	words string
}

// readFolder treats a missing folder as an empty one.
func readFolder(dir string) (folder, error) {
	f := folder{dir: dir}
	entries, err := os.ReadDir(dir)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return f, err
	}
	for _, entry := range entries {
		c := file{name: entry.Name()}
		if strings.HasPrefix(c.name, ".") {
			continue
		}
		// A subfolder that cannot be read has nothing for the tool either.
		_ = filepath.WalkDir(filepath.Join(dir, c.name), func(path string, _ fs.DirEntry, _ error) error {
			f.names = append(f.names, filepath.Base(path))
			return nil
		})
		if !entry.IsDir() && (c.isForGolangMigrate() || c.isDown() || slices.Contains([]string{".sql", ".go"}, filepath.Ext(c.name))) {
			content, err := os.ReadFile(filepath.Join(dir, c.name)) //nolint:gosec // The user names the folder.
			if err != nil {
				return f, err
			}
			c.text, c.words = string(content), wordsOf(gooseDown.ReplaceAllString(string(content), ""))
			f.files = append(f.files, c)
		}
	}
	ups := slices.DeleteFunc(slices.Clone(f.files), file.isDown)
	f.reads = toolOf(ups)
	f.applied = slices.DeleteFunc(ups, func(c file) bool { return !f.reads.MatchString(c.name) })
	return f, nil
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
	// Bun names its files in SQL as golang-migrate does.
	case slices.ContainsFunc(own, file.isMigrationInGo), slices.ContainsFunc(all, file.isForGolangMigrate):
		return golangMigrateName
	case slices.ContainsFunc(all, file.isForGoose):
		return gooseName
	}
	return otherToolName
}

var libraryName = regexp.MustCompile(`_idempotency(_parking)?(_\d+)?\.`)

func (c file) isOfLibrary() bool { return libraryName.MatchString(c.name) }

func (c file) isNumbered() bool { return digitsOf(c.name) != "" && otherToolName.MatchString(c.name) }

func (c file) isMigrationInGo() bool {
	return gooseName.MatchString(c.name) && filepath.Ext(c.name) == ".go"
}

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
	name, extension := f.nextNumber(time.Now().UTC())+"_idempotency", f.extension()
	err := os.WriteFile(filepath.Join(f.dir, name+extension), []byte(script), 0o644) //nolint:gosec // Others may read it.
	if rest, isUp := strings.CutPrefix(extension, ".up"); err == nil && isUp && slices.ContainsFunc(f.files, file.isDown) {
		err = os.WriteFile(filepath.Join(f.dir, name+".down"+rest), []byte(downScript), 0o644) //nolint:gosec // Others may read it.
	}
	return name + extension, err
}

// extension ends the name of a new file.
func (f folder) extension() string {
	switch {
	case f.reads == golangMigrateName && len(f.applied) > 0:
		return ".up" + filepath.Ext(f.applied[0].name)
	case f.reads == gooseName, slices.ContainsFunc(f.applied, file.isNumbered):
		return ".sql"
	}
	// The tool may be unknown, but golang-migrate, goose and bun read such a file.
	return ".up.sql"
}

// nextNumber follows the folder's migrations. Files that the tool ignores only reserve their numbers, because a stray timestamp
// would end the sequence.
func (f folder) nextNumber(now time.Time) string {
	var last string
	for _, name := range f.names {
		if digits := digitsOf(name); digits != "" && valueOf(digits) >= valueOf(last) && f.isInSequence(name) {
			last = digits
		}
	}
	next := numberAfter(last, now)
	for slices.ContainsFunc(f.names, func(name string) bool { return valueOf(digitsOf(name)) == valueOf(next) }) {
		next = numberAfter(next, now)
	}
	return next
}

// isInSequence reports whether the folder's tool knows a file as a migration. Of the known tools, only Flyway reads subfolders.
func (f folder) isInSequence(name string) bool {
	if i := slices.IndexFunc(f.files, func(c file) bool { return c.name == name }); i >= 0 {
		return f.reads.MatchString(name) || f.files[i].isDown() || f.files[i].isMigrationInGo()
	}
	return f.reads == otherToolName && flywayName.MatchString(name)
}

func digitsOf(name string) string { return number.FindStringSubmatch(name)[1] }

// valueOf returns 0 for "", and for a number that is too large for the tools.
func valueOf(digits string) uint64 {
	if n, err := strconv.ParseUint(digits, 10, 63); err == nil {
		return n
	}
	return 0
}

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
	following := fmt.Sprintf("%0*d", len(last), valueOf(last)+1)
	for _, clock := range []string{now.Format(layout), strconv.FormatInt(now.UnixNano(), 10)} {
		if len(last) >= dateDigits && len(last) <= len(clock) && last[0] == clock[0] {
			return max(following, clock[:len(last)])
		}
	}
	return following
}

// leftToDo says what the folder's tool needs for a file of the library, or returns "" if it needs nothing.
func (f folder) leftToDo(name string) string {
	const guide = ", as docs/guides/orms.md of the library shows"
	mentions := func(text string) bool {
		return slices.ContainsFunc(f.files, func(c file) bool { return strings.Contains(c.text, text) })
	}
	switch {
	case slices.Contains(f.names, "atlas.sum"):
		return `run "atlas migrate hash"; Atlas drops the tables unless you exclude "idempotency_*" and skip drop_table in atlas.hcl` + guide
	case f.reads == golangMigrateName && (mentions("uptrace/bun/migrate") || slices.ContainsFunc(f.files, file.isMigrationInGo)):
		return `for bun, let Migrations.Discover find the file, and exclude "idempotency_%" if you use AutoMigrator` + guide
	// A folder that has only Go code and notes is still empty.
	case f.reads != otherToolName, !slices.ContainsFunc(f.names, mayBeMigration):
		return ""
	// Only the team knows which part it raises next, and Flyway refuses a migration whose version is below an applied one.
	case slices.ContainsFunc(f.names, flywayParts.MatchString):
		return "Flyway skips the file; rename it to V<version>__idempotency.sql, with the version that your next migration would get"
	case slices.ContainsFunc(f.names, flywayName.MatchString):
		return "Flyway skips the file; rename it to V" + digitsOf(name) + "__idempotency.sql"
	case mentions("migrate:up"):
		return `dbmate refuses the file; add the line "-- migrate:up" at its start, and "-- migrate:down" at its end`
	case mentions("+migrate Up"):
		return `sql-migrate refuses the file; replace each "+goose" in it by "+migrate"`
	}
	return "the file is for golang-migrate or goose; give it the name, the place and the header that your tool needs, and check that it is applied"
}

func mayBeMigration(name string) bool {
	return !slices.Contains([]string{"", ".go", ".md", ".txt"}, filepath.Ext(name))
}
