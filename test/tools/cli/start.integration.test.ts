/** What the CLI's process prints before any command runs. */
import { spawnSync } from "node:child_process"
import * as path from "node:path"
import { assert, it } from "vitest"

const MAIN = path.join(import.meta.dirname, "../../../src/internal/tools/cli/main.ts")

/** Runs the CLI as if on another version of Node.js. */
const runOn = (version: string, ...args: Array<string>) => {
  const pretend = `--import=data:text/javascript,Object.defineProperty(process.versions,"node",{value:"${version}"})`
  return spawnSync(process.execPath, [pretend, MAIN, ...args], { encoding: "utf8" })
}

it.each(["20.20.2", "24.21.0", "25.9.0"])("Node.js %s gets one line with the versions to install", (version) => {
  const { status, stderr, stdout } = runOn(version, "--help")
  const sentence = `effect-dgen cannot run on Node.js ${version}. Install Node.js 26 or later.\n`
  assert.deepStrictEqual([status, stdout, stderr], [1, "", sentence])
})

it.each(["26.0.0", "100.0.0"])(
  "Node.js %s runs the CLI, which answers a surplus argument with the command's help",
  (version) => {
    const { status, stderr } = runOn(version, "init", "shop", "surplus")
    assert.strictEqual(status, 2)
    assert.match(stderr, /too many arguments.*A new or empty folder/s)
    assert.notInclude(stderr, "Exit codes")
  }
)
