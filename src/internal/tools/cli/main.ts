#!/usr/bin/env node
/**
 * Entry point of the `effect-dgen` CLI. It checks the version of Node.js before it imports anything of the library,
 * because an older version can fail with a stack trace while it loads the modules.
 */

const OLDEST_NODE = 26

if (Number.parseInt(process.versions.node) < OLDEST_NODE) {
  process.stderr.write(
    `effect-dgen cannot run on Node.js ${process.versions.node}. Install Node.js ${OLDEST_NODE} or later.\n`
  )
  process.exitCode = 1
} else {
  await import("./runProcess.ts")
}
