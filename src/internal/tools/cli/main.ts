#!/usr/bin/env node
/**
 * Entry point of the `effect-dgen` CLI. It checks the version of Node.js before it imports anything of the library,
 * because an older version fails with a stack trace while it loads the modules.
 */

/** The oldest Node.js that loads the modules. It is below the supported versions, whose limits concern only SQLite. */
const OLDEST_NODE = "22.19"

if (process.versions.node.localeCompare(OLDEST_NODE, "en", { numeric: true }) < 0) {
  process.stderr.write(
    `effect-dgen cannot run on Node.js ${process.versions.node}. Install the newest Node.js 22, 24 or 26.\n`
  )
  process.exitCode = 1
} else {
  await import("./runProcess.ts")
}
