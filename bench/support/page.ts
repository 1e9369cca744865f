/**
 * Renews the tables of `docs/reference/benchmarks.md`. Each `sh` block of that page that holds one `npm run bench` command
 * is followed by the tables that the command prints. This program runs those commands and replaces their tables. It then
 * draws the README's chart again.
 *
 * ```sh
 * npm run bench -- page [PATTERN]
 * ```
 *
 * With a regular expression, it runs only the commands that match. A command that fails keeps its old tables, and the
 * exit code is then 1.
 */
import { spawnSync } from "node:child_process"
import * as fs from "node:fs"
import * as path from "node:path"
import { readText } from "../../scripts/portable.mjs"

const root = path.join(import.meta.dirname, "../..")
const PAGE = path.join(root, "docs/reference/benchmarks.md")

/** Captures a block, the arguments of its command, and the tables that follow it. */
const SECTION = /^(```sh\nnpm run bench -- (.+)\n```\n)((?:\n(?:\|.*\n)+)+)/gm

const node = (...args: Array<string>) =>
  spawnSync(process.execPath, args, { cwd: root, encoding: "utf8", stdio: ["ignore", "pipe", "inherit"] })

const pattern = new RegExp(process.argv[2] ?? "")

for (const [, block, command] of readText(PAGE).matchAll(SECTION)) {
  if (!pattern.test(command!)) continue
  const startedAt = performance.now()
  const { status, stdout } = node("bench/main.mjs", ...command!.split(" "))
  console.log(`${command} (${Math.round((performance.now() - startedAt) / 1_000)} s)\n\n${stdout}`)
  const tables = stdout.match(/^(?:\|.*\n)+/gm)
  if (status !== 0 || tables === null) {
    console.log("The command failed, so the page keeps its old tables.\n")
    process.exitCode = 1
    continue
  }
  const renew = (section: string, start: string) => start === block ? [block, ...tables].join("\n") : section
  fs.writeFileSync(PAGE, readText(PAGE).replace(SECTION, renew))
}

if (node("scripts/benchmarkChart.mjs").status !== 0) process.exitCode = 1
