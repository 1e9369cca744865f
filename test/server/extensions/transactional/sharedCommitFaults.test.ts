/** Shared commits that fail or lose their replies, and members whose writes interfere. */
import { assert } from "@effect/vitest"
import { Effect, Fiber, Latch } from "effect"
import { Backend, Tenant, Transaction } from "effect-dgen"
import { withAttempt } from "../../../../src/internal/store/transaction/attempt/service.ts"
import * as Chunks from "../../../../src/internal/store/transaction/operations/chunks.ts"
import { type Commit, commitWith, failWith, interceptCommits } from "../../../support/commits.ts"
import { bytes } from "../../../support/driver.ts"
import { backgroundStep, race } from "../../../support/races.ts"
import { untilTrue } from "../../../support/until.ts"
import { balances } from "./bank.ts"
import { type Body, makeProcess, mark } from "./waitingLine.ts"

const { transact } = Tenant
const receipt = Transaction.add(["receipt"], 1)

/** Runs members that each add 1 to an account of 101 and then run a step. `hook` gets the commits with a receipt. */
const share = Effect.fnUntraced(
  function*(steps: Array<Body>, hook?: (commit: Commit) => Commit, canLoseReplies = false) {
    const hasReceipt = hook && commitWith("receipt")
    const backend = interceptCommits(
      yield* Backend.Backend,
      (request, commit) => hasReceipt?.(request) ? hook!(commit) : commit,
      { canLoseReplies }
    )
    const { add, results } = yield* Effect.provideService(makeProcess, Backend.Backend, backend)
    return yield* results(steps.map((step) => () => Effect.tap(add("hot", 1), step)))
  }
)

const loseReply = (commit: Commit) => Effect.andThen(commit, failWith("CommitUnknown"))

race("the members of a commit whose reply is lost find their results in their commit markers", function*() {
  assert.deepStrictEqual(yield* share([receipt, receipt], loseReply, true), [102, 103])
  assert.deepStrictEqual(yield* balances("hot"), [103])
})

race("the members of a commit with an unknown result do not run again without commit markers", function*() {
  assert.deepStrictEqual(yield* share([receipt, receipt], loseReply), ["CommitUnknown", "CommitUnknown"])
  assert.deepStrictEqual(yield* balances("hot"), [103])
})

race("a write that the store refuses fails only its own member", function*() {
  const results = yield* share([Effect.void, receipt, Effect.void], () => failWith("InvalidArgument"))
  assert.deepStrictEqual(results, [102, "InvalidArgument", 103])
})

race("the deletions and additions of members are all applied", function*() {
  yield* transact(Effect.forEach([1, 2, 3], mark))
  yield* share([Transaction.clear([1]), Transaction.clearRange({ begin: [2], end: [3] }), receipt, receipt])
  const rows = yield* transact(Transaction.getRange([]))
  assert.deepStrictEqual(rows.map(({ key, value }) => [key[0], value[0]]), [["receipt", 2], [3, 1]])
})

race("a member that clears a log removes the entry of an earlier member", function*() {
  const log = bytes("log")
  yield* share([
    withAttempt((tx) => Effect.sync(() => Chunks.append(tx, log, bytes("entry")))),
    withAttempt((tx) => Effect.sync(() => Chunks.clear(tx, log)))
  ])
  assert.isUndefined(yield* backgroundStep((tx) => Chunks.read(tx, log)))
})

race("a shared commit wakes other processes if any member needs that", function*() {
  const flags: Array<unknown> = []
  const backend = interceptCommits(yield* Backend.Backend, ({ isAwaited, mayHaveSubscribers }, commit) => {
    flags.push([isAwaited, mayHaveSubscribers])
    return commit
  })
  const signal = withAttempt((tx) =>
    Effect.sync(() => Object.assign(tx, { isAwaited: true, mayHaveSubscribers: true }))
  )
  yield* Effect.provideService(share([signal, Effect.void]), Backend.Backend, backend)
  assert.deepInclude(flags, [true, true])
})

race("a transaction that is stuck at the front of the line does not block the next one", function*() {
  const { line, pay, run } = yield* makeProcess
  const [isStuck, resume] = [Latch.makeUnsafe(), Latch.makeUnsafe()]
  const stall = Effect.andThen(isStuck.open, resume.await)
  const [stuck] = yield* line([(isFirst) => Effect.tap(pay(0), isFirst ? Effect.void : stall)])
  assert.strictEqual(yield* Effect.andThen(isStuck.await, run(pay(1))), 102)
  assert.strictEqual(yield* Effect.andThen(resume.open, Fiber.join(stuck!)), 103)
})

race("a transaction that is interrupted in the line does not block the next one", function*() {
  const process = yield* makeProcess
  yield* process.gate.close
  const first = yield* Effect.forkChild(process.run(process.pay(0)))
  yield* untilTrue(() => process.isWaiting)
  yield* Effect.flip(Effect.timeout(process.run(process.pay(1)), 100))
  yield* Effect.andThen(process.gate.open, Fiber.join(first))
  assert.strictEqual(yield* process.run(process.pay(2)), 102)
})
