/**
 * A chat backend for an AI agent. It runs an API process and a worker, and restarts either when it ends.
 *
 * ```sh
 * npm run example:chat
 * ```
 *
 * Open the printed address in two tabs and send a message. While the answer streams, run the printed `kill -9`
 * commands: both tabs continue with the next token. A message that starts with "please" ends in a tool call that waits
 * for your approval.
 *
 * `PORT` defaults to 3000. `CHAT_STORE` is a SQLite file or a PostgreSQL URL, and defaults to `.data/chat.db`.
 */
import { type ChildProcess, fork } from "node:child_process"
import { join } from "node:path"

const children = new Map<string, ChildProcess>()

const supervise = (name: string): void => {
  const execArgv = [...process.execArgv, "--disable-warning=ExperimentalWarning"]
  const child = fork(join(import.meta.dirname, `${name}.ts`), { execArgv })
  children.set(name, child)
  console.log(`started the ${name}; crash it with: kill -9 ${child.pid}`)
  child.once("exit", () => setTimeout(supervise, 500, name))
}

process.once("exit", () => children.forEach((child) => child.kill()))
for (const signal of ["SIGINT", "SIGTERM"]) process.once(signal, () => process.exit(0))

supervise("api")
supervise("worker")
