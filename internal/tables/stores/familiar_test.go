package stores

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestFamiliar(t *testing.T) {
	t.Parallel()
	for version, isFamiliar := range map[string]bool{
		"PostgreSQL 15.18 (Debian 15.18-0+deb12u1) on x86_64-pc-linux-gnu": true,
		"PostgreSQL 19beta1 on x86_64-pc-linux-musl":                       true,
		"PostgreSQL 15.2-YB-2.25.1.0-b0 on x86_64-pc-linux-gnu":            false,
		"PostgreSQL 8.0.2 on i686-pc-linux-gnu, Redshift 1.0.12103":        false,
		"10.11.19-MariaDB-0+deb12u1":                                       true,
		"9.7.4":                                                            true,
		"8.0.36-0ubuntu0.22.04.1":                                          true,
		"8.0.31-google":                                                    true,
		"8.0.40-azure":                                                     true,
		"8.4.3-commercial":                                                 true,
		"8.0.33-u3-cloud":                                                  true,
		"8.0.36-log":                                                       true,
		"8.0.11-TiDB-v8.5.0":                                               false,
		"8.0.30-Vitess":                                                    false,
	} {
		require.Equal(t, isFamiliar, familiar.MatchString(version), version)
	}
}
