/**
 * Usage: `node tool.ts FOLDER`. Stands for a program that an activity runs, such as a compiler, and writes its progress to
 * the folder's log. It exits a while after the test has created the file `finish`, with or without a SIGTERM before that.
 */
import * as fs from "node:fs"
import * as path from "node:path"
import { setTimeout } from "node:timers/promises"

/** Long enough for work that does not wait for this process to reach the log first. */
const EXIT_MILLIS = 1_500

const folder = process.argv[2]!
const log = (line: string): void => fs.appendFileSync(path.join(folder, "log"), `${line}\n`)

process.on("SIGTERM", () => log("tool is cancelled"))
process.on("exit", () => log("tool has exited"))
// It ends with its worker, as in a container.
process.stdin.on("end", () => process.exit()).resume()
log("tool runs")
process.stdout.write("ready\n")

while (!fs.existsSync(path.join(folder, "finish"))) await setTimeout(20)
await setTimeout(EXIT_MILLIS)
process.exit()
