/**
 * A process whose commits are only in the WAL. Usage: `node commitsChild.ts <filename> <from> <count>`.
 *
 * It writes the keys one by one, notifies its parent, and keeps the file open until it is killed.
 */
import { Effect } from "effect"
import { withBackend, writeKeys } from "./support.ts"

const [filename, from, count] = process.argv.slice(2)
await Effect.runPromise(withBackend(filename!, (backend) =>
  Effect.gen(function*() {
    yield* writeKeys(backend, Number(from), Number(count))
    process.send!("written")
    // The listener keeps the IPC channel open, and with it the process.
    process.on("message", () => {})
    return yield* Effect.never
  })))
