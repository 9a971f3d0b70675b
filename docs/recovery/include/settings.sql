-- Settings that the recovery scripts share.
-- Each script sets ON_ERROR_STOP itself, so that it also stops if this file is missing.

\set AUTOCOMMIT on
\set VERBOSITY terse
\set QUIET on
set client_min_messages = warning;

-- This doesn't bypass row-level security. It makes a query fail if a policy would hide rows from it.
set row_security = off;
