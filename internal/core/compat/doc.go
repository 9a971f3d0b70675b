// Package compat finds out things about Watermill and its broker adapters that their APIs don't
// expose, by reading undocumented names, call stacks and private fields.
//
// Upgrading Watermill can break this code without a compile error, so each file explains why it's
// needed and what happens if it stops working. "Reliance on call stacks and private fields" in
// CONTRIBUTING.md lists the tests to check after an upgrade, along with similar code in other
// packages.
package compat
