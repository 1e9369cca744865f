/** Runs the CLI's command, and connects it to the process: its streams, its signals and its exit code (`errors.ts`). */
import * as Cause from "effect/Cause"
import * as Effect from "effect/Effect"
import * as Exit from "effect/Exit"
import { formatThrownMessage } from "../../base/diagnostics/formatError.ts"
import { exitCodeFor } from "./errors.ts"
import { runTo, USAGE, UsageError } from "./rootCommand.ts"
import { escapeLine } from "./terminal/output.ts"

/** Time in which the process can end by itself after its command. */
const EXIT_GRACE_MILLIS = 1_000

const abort = new AbortController()
for (const signal of ["SIGINT", "SIGTERM"] as const) process.once(signal, () => abort.abort())

// A reader such as `head` may close the pipe early. The command goes on, because its exit code must still say whether a
// check has passed or a change is complete.
let isOutClosed = false
for (const stream of [process.stdout, process.stderr]) {
  stream.on("error", (error: NodeJS.ErrnoException) => {
    if (error.code !== "EPIPE") throw error
    if (stream === process.stdout) isOutClosed = true
  })
}

const output = {
  out: process.stdout,
  err: process.stderr,
  isOutClosed: () => isOutClosed,
  input: process.stdin.isTTY && process.stderr.isTTY ? process.stdin : undefined,
  shutdown: { succeedsOnSignal: false }
}

Effect.runPromiseExit(runTo(process.argv.slice(2), output), { signal: abort.signal }).then((exit) => {
  if (Exit.isSuccess(exit)) return
  const error = Cause.squash(exit.cause)
  const interrupted = Cause.hasInterruptsOnly(exit.cause)
  if (interrupted && output.shutdown.succeedsOnSignal) return
  process.stderr.write(
    interrupted
      ? "\ninterrupted: a change may have been made, so check before you repeat it. " +
        "To continue a copy, run it again without --restart\n"
      : `effect-dgen: ${formatThrownMessage(error).split("\n").map(escapeLine).join("\n")}\n`
  )
  if (error instanceof UsageError) process.stderr.write(`\n${error.help ?? USAGE}`)
  process.exitCode = interrupted ? 1 : exitCodeFor(error)
}).then(() => {
  // A module that `deploy check` has imported can hold a timer or a connection, which would keep the process alive.
  const exitAfterOutput = () => process.stdout.write("", () => process.stderr.write("", () => process.exit()))
  // @effect-diagnostics-next-line globalTimers:off
  setTimeout(exitAfterOutput, EXIT_GRACE_MILLIS).unref()
})
