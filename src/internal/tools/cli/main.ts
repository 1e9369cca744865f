#!/usr/bin/env node
/**
 * Entry point of the `effect-dgen` CLI. It checks the version of Node.js before it imports anything of the library,
 * because an older version fails with a stack trace while it loads the modules.
 */
import * as fs from "node:fs"

const { engines } = JSON.parse(fs.readFileSync(new URL("../../../../package.json", import.meta.url), "utf8"))
const required: string = engines.node.replace(">=", "")

if (process.versions.node.localeCompare(required, "en", { numeric: true }) < 0) {
  process.stderr.write(
    `effect-dgen needs Node.js ${required} or newer, but this is Node.js ${process.versions.node}.\n`
  )
  process.exitCode = 1
} else {
  await import("./runProcess.ts")
}
