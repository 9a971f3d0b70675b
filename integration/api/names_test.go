package api

import (
	"encoding/json"
	"go/ast"
	"go/parser"
	"go/token"
	"go/types"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/integration/internal/installtest"
)

var (
	// notForUsers matches the import paths that services can't or shouldn't import.
	notForUsers = regexp.MustCompile(`/(internal|cmd|examples|integration)(/|$)`)

	// hiddenType matches the types that a program can't name, as describe prints them.
	hiddenType = regexp.MustCompile(`<[^<>]+/internal/[^<>]+>\.\w+|<[^<>]+>\.[a-z]\w*`)
)

// name identifies something that a package exports. member is empty unless that's a method or a
// field of the type called object.
type name struct{ path, pkg, object, member string }

// String returns the spelling for an upgrade step: postgres.Open, or Store.Purge for a member.
func (n name) String() string {
	if n.member != "" {
		return n.object + "." + n.member
	}
	return n.pkg + "." + n.object
}

func (n name) topLevel() name {
	n.member = ""
	return n
}

// exportedNames describes the ways in which a program can use each name of the public packages in
// dir. A change is compatible if it keeps all of them.
func exportedNames(t *testing.T, dir string) map[name][]string {
	t.Helper()
	names := make(map[name][]string)
	for _, pkg := range publicPackages(t, dir) {
		for _, id := range pkg.Scope().Names() {
			if token.IsExported(id) {
				addObject(names, name{path: pkg.Path(), pkg: pkg.Name(), object: id}, pkg.Scope().Lookup(id))
			}
		}
	}

	require.NotEmpty(t, names)
	return names
}

func addObject(names map[name][]string, n name, object types.Object) {
	add := func(member, use string) {
		key := n
		key.member = member
		if member == "" || token.IsExported(member) {
			names[key] = append(names[key], use)
		}
	}

	typ := object.Type()
	switch object.(type) {
	case *types.Const:
		add("", "const "+describe(typ))
		return
	case *types.Func, *types.Var:
		add("", describe(typ))
		return
	}

	switch underlying := typ.Underlying().(type) {
	case *types.Struct:
		add("", "struct")
		for _, field := range fields(underlying) {
			add(field.Name(), "field "+describe(field.Type()))
		}
	case *types.Interface:
		// A new method breaks the types that implement the interface.
		var methods []string
		for method := range underlying.Methods() {
			methods = append(methods, method.Name())
		}
		add("", "interface of "+strings.Join(methods, ", "))
	default:
		add("", "type "+describe(underlying))
	}

	for method := range types.NewMethodSet(typ).Methods() {
		add(method.Obj().Name(), "method of a value "+describe(method.Type()))
	}
	for method := range types.NewMethodSet(types.NewPointer(typ)).Methods() {
		add(method.Obj().Name(), "method of a pointer "+describe(method.Type()))
	}
}

// fields includes the fields of embedded structs.
func fields(s *types.Struct) []*types.Var {
	var all []*types.Var
	for field := range s.Fields() {
		all = append(all, field)
		if embedded, ok := field.Type().Underlying().(*types.Struct); ok && field.Embedded() {
			all = append(all, fields(embedded)...)
		}
	}
	return all
}

// describe prints a type without the names that don't matter to a program, which are those of
// parameters, and of unexported and internal types.
func describe(typ types.Type) string {
	signature, ok := typ.(*types.Signature)
	if !ok {
		text := types.TypeString(typ, func(pkg *types.Package) string { return "<" + pkg.Path() + ">" })
		return hiddenType.ReplaceAllString(text, "hidden")
	}

	parts := []string{"func"}
	for param := range signature.TypeParams().TypeParams() {
		parts = append(parts, "["+describe(param.Constraint())+"]")
	}
	for param := range signature.Params().Variables() {
		parts = append(parts, "("+describe(param.Type())+")")
	}
	if signature.Variadic() {
		parts = append(parts, "...")
	}
	for result := range signature.Results().Variables() {
		parts = append(parts, "returns ("+describe(result.Type())+")")
	}
	return strings.Join(parts, " ")
}

// publicPackages type-checks the declarations of the public packages of all modules in dir. That
// takes seconds, whereas a tool such as apidiff would have to compile the release first.
func publicPackages(t *testing.T, dir string) []*types.Package {
	t.Helper()
	list := func(args ...string) string {
		env := []string{"GOWORK=auto", "CGO_ENABLED=0"}
		return installtest.Run(t, dir, env, "go", append([]string{"list"}, args...)...)
	}

	var paths []string
	const libraries = `{{if and .GoFiles (ne .Name "main")}}{{.ImportPath}}{{end}}`
	for path := range strings.FieldsSeq(list("-find", "-f", libraries, "work")) {
		if !notForUsers.MatchString(path) {
			paths = append(paths, path)
		}
	}

	// The go command lists each package after those that it imports.
	listing := list(append([]string{"-deps", "-json=ImportPath,ImportMap,Dir,GoFiles"}, paths...)...)
	checked := map[string]*types.Package{"unsafe": types.Unsafe}
	positions := token.NewFileSet()
	for decoder := json.NewDecoder(strings.NewReader(listing)); decoder.More(); {
		source := listedPackage{checked: checked}
		require.NoError(t, decoder.Decode(&source))
		if checked[source.ImportPath] == nil {
			checked[source.ImportPath] = source.check(t, positions)
		}
	}

	var public []*types.Package
	for _, path := range paths {
		public = append(public, checked[path])
	}
	return public
}

// listedPackage is a package as "go list" prints it.
type listedPackage struct {
	ImportPath, Dir string
	GoFiles         []string
	ImportMap       map[string]string

	checked map[string]*types.Package
}

func (p listedPackage) check(t *testing.T, positions *token.FileSet) *types.Package {
	t.Helper()
	var files []*ast.File
	for _, file := range p.GoFiles {
		parsed, err := parser.ParseFile(positions, filepath.Join(p.Dir, file), nil, parser.SkipObjectResolution)
		require.NoError(t, err)
		files = append(files, parsed)
	}

	config := types.Config{Importer: p, IgnoreFuncBodies: true}
	pkg, err := config.Check(p.ImportPath, positions, files, nil)
	require.NoError(t, err)
	return pkg
}

// Import implements [types.Importer].
func (p listedPackage) Import(path string) (*types.Package, error) {
	if vendored, ok := p.ImportMap[path]; ok {
		path = vendored
	}
	return p.checked[path], nil
}
