version: 2
updates:
  # Users of a library get at least the versions that its go.mod requires. So the released modules keep the oldest that work, and
  # only security updates raise them. The limit of 0 does not apply to those.
  - package-ecosystem: gomod
    directories: ["/", "/amqpmessage", "/cmd/idempotency", "/kafkamessage", "/metrics", "/otel"]
    schedule: { interval: weekly }
    open-pull-requests-limit: 0

  # The tests try the newest versions.
  - package-ecosystem: gomod
    directories: ["/examples", "/integration"]
    schedule: { interval: weekly }
    groups:
      tests: { patterns: ["*"] }

  - package-ecosystem: github-actions
    directory: /
    schedule: { interval: weekly }
