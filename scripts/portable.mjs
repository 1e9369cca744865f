// Reads files and runs commands in the same way on Linux, macOS and Windows.
import { spawnSync } from "node:child_process"
import { readFileSync } from "node:fs"

/** Reads a text file with LF line endings, whichever the checkout has. */
export const readText = (file, encoding = "utf8") => readFileSync(file, encoding).replaceAll("\r\n", "\n")

const quote = (word) => /^[\w@:./\\-]+$/.test(word) ? word : `"${word.replaceAll("\"", "\"\"")}"`

/** Like `spawnSync`. On Windows, npm and the commands of packages are batch files, which only a shell can start. */
export const runCommand = (command, args, options) => {
  // The shell would cut a script that is passed to Node.js at its first line break.
  const isMultiline = args.some((arg) => arg.includes("\n"))
  if (process.platform !== "win32" || isMultiline) return spawnSync(command, args, options)
  return spawnSync([command, ...args].map(quote).join(" "), { ...options, shell: true })
}
