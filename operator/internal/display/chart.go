package display

import (
	"fmt"
	"slices"
	"strings"
)

const (
	// chartHeight is the height of the SVG view box that the web UI draws a chart in.
	chartHeight = 24

	// minBarHeight keeps the bar for a small count visible.
	minBarHeight = 1.5

	// maxMedianMultiple caps a chart's scale at a multiple of the median count. Taller bars are
	// clipped, so that a spike such as a replay doesn't flatten all the others.
	maxMedianMultiple = 4
)

// Chart returns the SVG path data for a bar chart of counts, in a view box that's len(counts) wide
// and [chartHeight] high. It returns "" if all the counts are zero.
func Chart(counts []int64) string {
	nonzero := slices.DeleteFunc(slices.Clone(counts), func(count int64) bool { return count == 0 })
	if len(nonzero) == 0 {
		return ""
	}

	slices.Sort(nonzero)
	median := nonzero[len(nonzero)/2]
	fullScale := min(slices.Max(nonzero), maxMedianMultiple*median)

	var path strings.Builder
	for x, count := range counts {
		if count <= 0 {
			continue
		}

		height := chartHeight * float64(count) / float64(fullScale)
		height = min(max(height, minBarHeight), chartHeight)

		// Start at the baseline, then draw up, 0.7 units to the right and back down.
		fmt.Fprintf(&path, "M%d %dv-%.1fh.7V%dz", x, chartHeight, height, chartHeight)
	}
	return path.String()
}
