package canonical

import "bytes"

// MayBeCloudEvent reports whether payload contains the quoted string "specversion". It rules out
// most payloads that aren't structured CloudEvents much faster than parsing would.
func MayBeCloudEvent(payload []byte) bool {
	// A substring search is fast only if its first byte is rare, and JSON is full of quotes. So
	// search for "version", and check the surrounding bytes separately.
	for {
		before, after, found := bytes.Cut(payload, []byte("version"))
		if !found {
			return false
		}
		if bytes.HasSuffix(before, []byte(`"spec`)) && bytes.HasPrefix(after, []byte(`"`)) {
			return true
		}
		payload = after
	}
}

// omitTraceAttributes removes a CloudEvent's tracing attributes from canonical text, in place,
// because they change each time the producer sends the event. Other values stay as they are.
func omitTraceAttributes(text []byte) []byte {
	if !bytes.HasPrefix(text, []byte(`{"`)) {
		return text
	}

	// The members are sorted, so the tracing attributes come after specversion.
	isCloudEvent := false
	for pos := 0; text[pos] != '}'; pos = skipValue(text, pos+1, nil) {
		switch string(text[pos+2 : closingQuote(text, pos+1)]) {
		case "specversion":
			isCloudEvent = true
		case "traceparent", "tracestate":
			if isCloudEvent {
				return omit(text, []string{"traceparent", "tracestate"})
			}
		}
	}
	return text
}

// omit removes the members at the given paths from canonical text, in place.
func omit(text []byte, paths []string) []byte {
	if len(paths) == 0 {
		return text
	}

	// The spare capacity is for matchPaths.
	stack := append(make([]string, 0, 32), paths...)

	kept, _ := appendWithout(text[:0], text, 0, stack)
	return kept
}

// appendWithout appends the value at pos to out, leaving out the members at the given paths. It
// also returns the position after the value. The output never overtakes the input, so they can
// share memory.
func appendWithout(out, text []byte, pos int, paths []string) (_ []byte, end int) {
	isObject := text[pos] == '{'
	if len(paths) == 0 || (!isObject && text[pos] != '[') {
		end = skipValue(text, pos, nil)
		return append(out, text[pos:end]...), end
	}

	out = append(out, text[pos])
	bodyOffset := len(out)

	for pos++; text[pos] != '}' && text[pos] != ']'; {
		if text[pos] == ',' {
			pos++
		}

		start, subpaths, isIgnored := pos, paths, false
		if isObject {
			nameEnd := closingQuote(text, pos)
			subpaths, isIgnored = matchPaths(paths, text[pos+1:nameEnd])
			pos = nameEnd + len(`":`)
		}
		if isIgnored {
			pos = skipValue(text, pos, nil)
			continue
		}

		if len(out) > bodyOffset {
			out = append(out, ',')
		}
		out = append(out, text[start:pos]...)
		out, pos = appendWithout(out, text, pos, subpaths)
	}
	return append(out, text[pos]), pos + 1
}

// matchPaths reports whether one of the paths refers to the named member itself. If none does, it
// returns the paths that lead into the member, relative to its value. It stores them in the spare
// capacity of paths, so that it doesn't allocate for every member.
func matchPaths(paths []string, name []byte) (subpaths []string, isMatch bool) {
	subpaths = paths[len(paths):]

	n := len(name)
	for _, path := range paths {
		if path == string(name) {
			return nil, true
		}
		if len(path) > n && path[n] == '.' && path[:n] == string(name) {
			subpaths = append(subpaths, path[n+1:])
		}
	}
	return subpaths, false
}
