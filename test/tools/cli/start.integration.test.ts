/** What the CLI's process prints before any command runs. */
import { spawnSync } from "node:child_process"
import * as path from "node:path"
import { assert, it } from "vitest"
import { readPackageJson } from "../../../src/internal/tools/cli/packageFiles.ts"

const MAIN = path.join(import.meta.dirname, "../../../src/internal/tools/cli/main.ts")
const REQUIRED = readPackageJson().engines["node"]!.replace(">=", "")

/** Runs the CLI as if on another version of Node.js. */
const runOn = (version: string, ...args: Array<string>) => {
  const pretend = `--import=data:text/javascript,Object.defineProperty(process.versions,"node",{value:"${version}"})`
  return spawnSync(process.execPath, [pretend, MAIN, ...args], { encoding: "utf8" })
}

it.each(["20.20.2", "22.9.0"])("Node.js %s gets one sentence with the required version", (version) => {
  const { status, stderr, stdout } = runOn(version, "--help")
  const sentence = `effect-dgen needs Node.js ${REQUIRED} or newer, but this is Node.js ${version}.\n`
  assert.deepStrictEqual([status, stdout, stderr], [1, "", sentence])
})

it("the oldest supported Node.js runs the CLI, which answers a surplus argument with the command's help", () => {
  const { status, stderr } = runOn(`${REQUIRED}.0`, "init", "shop", "surplus")
  assert.strictEqual(status, 2)
  assert.match(stderr, /too many arguments.*A new or empty folder/s)
  assert.notInclude(stderr, "Exit codes")
})
