/**
 * The processes that `powerLoss.nightly.test.ts` traces. Usage: `node powerLossChild.ts <filename> <commits> <value bytes>
 * <role>`.
 *
 * The writer commits keys in order, `concurrently` or `sequentially`, and forks a reader. Both append the number of
 * keys that they have acknowledged to `<filename>-acked`.
 */
import { Context, Effect, Layer } from "effect"
import { Backend, SqliteBackend } from "effect-dgen"
import { fork } from "node:child_process"
import * as fs from "node:fs"
import { commit, get, put, range, withDriver, write } from "../../support/driver.ts"
import { makeRandom } from "../../support/seed.ts"
import { untilTrue } from "../../support/until.ts"
import { keyAt } from "./support.ts"

const random = makeRandom()

/** Number of commits in flight at a time. */
const CONCURRENCY = 6

/** Maximum delay before a commit. It lets some commits arrive while others are being synced. */
const MAX_DELAY_MILLIS = 10

const [filename, commits, bytes, role] = process.argv.slice(2)

const ackFile = fs.openSync(`${filename}-acked`, "a")
const acknowledge = (count: number) => fs.writeSync(ackFile, `${count}\n`)

/** The salt in the header of the write-ahead log, which changes when the log is restarted. */
const walSalt = (): string => {
  const salt = Buffer.alloc(8)
  const wal = fs.openSync(`${filename}-wal`, "r")
  fs.readSync(wal, salt, 0, salt.length, 16)
  fs.closeSync(wal)
  return salt.toString("hex")
}

/** The result of `walSalt` before the first commit has written a header. */
const EMPTY_WAL_SALT = "00".repeat(8)

let firstSalt = EMPTY_WAL_SALT

/** The trace must contain a WAL restart. The last commits wait for one, however slow the checkpointer thread is. */
const awaitRestart = (started: number) => {
  if (firstSalt === EMPTY_WAL_SALT) firstSalt = walSalt()
  return started < Number(commits) * 0.9
    ? Effect.void
    : untilTrue(() => ![firstSalt, EMPTY_WAL_SALT].includes(walSalt()))
}

const writeConcurrently = (backend: Backend.Backend["Service"]) =>
  Effect.gen(function*() {
    let next = 0
    let done = 0
    const commitNext = Effect.suspend(() => {
      const i = next++
      return Effect.map(write(backend, put(keyAt(i), valueAt(i))), () => acknowledge(done = Math.max(done, i + 1)))
    })
    const delayedCommit = Effect.suspend(() =>
      Effect.andThen(awaitRestart(next), Effect.delay(commitNext, random.next() * MAX_DELAY_MILLIS))
    )
    yield* Effect.all(Array.from({ length: Number(commits) }, () => delayedCommit), {
      concurrency: CONCURRENCY,
      discard: true
    })
  })

/**
 * Commits under a fake clock on which a sync takes no time and a commit takes 0.2 ms. Most commits are therefore
 * flushed in the SQLite transaction in which they read.
 */
const writeSequentially = (backend: Backend.Backend["Service"]) =>
  Effect.gen(function*() {
    let now = performance.now()
    performance.now = () => now
    for (let i = 0; i < Number(commits); i++, now += 0.2) {
      yield* awaitRestart(i)
      yield* withDriver(
        backend,
        (driver) => Effect.andThen(get(driver, "a"), commit(driver, [put(keyAt(i), valueAt(i))]))
      )
      acknowledge(i + 1)
    }
  })

const valueAt = (i: number) => String(i % 10).repeat(Number(bytes))

/** Repeats a read-only transaction and acknowledges the number of keys that it saw. */
const readUntilComplete = (backend: Backend.Backend["Service"]) =>
  Effect.gen(function*() {
    for (let count = 0; count < Number(commits); yield* Effect.sleep(3)) {
      count = yield* withDriver(backend, (driver) =>
        Effect.gen(function*() {
          const rows = yield* range(driver, "k", "l")
          yield* driver.commit({ mutations: [], readConflicts: [], writeConflicts: [], watches: [] }, () => {})
          return rows.length
        })).pipe(Effect.retry({ while: (error) => error.isRetryable }))
      acknowledge(count)
    }
  })

await Effect.runPromise(Effect.scoped(Effect.gen(function*() {
  const backend = Context.get(yield* Layer.build(SqliteBackend.layer({ filename: filename! })), Backend.Backend)
  if (role === "reader") {
    process.send!("ready")
    return yield* readUntilComplete(backend)
  }
  const reader = fork(process.argv[1]!, [filename!, commits!, bytes!, "reader"])
  yield* Effect.callback<void>((resume) => void reader.once("message", () => resume(Effect.void)))
  yield* role === "sequentially" ? writeSequentially(backend) : writeConcurrently(backend)
  yield* Effect.callback<void>((resume) => void reader.once("close", () => resume(Effect.void)))
})))
