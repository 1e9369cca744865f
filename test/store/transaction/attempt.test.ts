/** What one attempt reads of its own writes, undoes at a rollback, and refuses to commit. */
import { assert, describe } from "@effect/vitest"
import { Effect, Exit, Fiber } from "effect"
import { Backend, Tenant, Transaction, Tuple } from "effect-dgen"
import { CurrentTenant } from "../../../src/internal/store/tenant/service.ts"
import type { Attempt } from "../../../src/internal/store/transaction/attempt/attempt.ts"
import { commitBuffer } from "../../../src/internal/store/transaction/attempt/commitBuffer.ts"
import { withAttempt } from "../../../src/internal/store/transaction/attempt/service.ts"
import { runOnce } from "../../../src/internal/store/transaction/retries/runAttempt.ts"
import { controlledProcess, interceptCommits, overtake } from "../../support/commits.ts"
import { bytes, outcome, text, withDriver } from "../../support/driver.ts"
import { applyAll, randomOperations, type Rows, select } from "../../support/mapStore.ts"
import { backgroundStep, race } from "../../support/races.ts"
import { makeRandom, seed } from "../../support/seed.ts"

const { transact } = Tenant
const pay = Transaction.set(["paid"], Uint8Array.of(1))
const stamp = Tuple.Versionstamp.incomplete()
const onAttempt = (use: (tx: Attempt) => unknown) => withAttempt((tx) => Effect.sync(() => void use(tx)))

const write = (tx: Attempt, mutation: Backend.Mutation) => {
  if (mutation.op === "clearRange") tx.clearRange(mutation.begin, mutation.end)
  else if (mutation.op === "add") tx.add(mutation.key, mutation.operand)
  else if (mutation.op === "clear") tx.clear(mutation.key)
  else tx.set(mutation.key, mutation.value)
}

race(`attempts with nested savepoints read and commit like a map (seed ${seed})`, function*() {
  const random = makeRandom()
  const draw = randomOperations(random, "abcdefgh")
  let model: Rows = new Map()
  const body = Effect.fnUntraced(function*(tx: Attempt) {
    const savepoints: Array<readonly [rollBack: () => void, before: Rows]> = []
    for (const mutation of draw.some(1, 12, draw.mutation)) {
      if (random.chance(0.3)) savepoints.push([tx.savepoint(), model])
      write(tx, mutation)
      model = applyAll(model, [mutation])
      if (savepoints.length > 0 && random.chance(0.3)) {
        const [rollBack, before] = savepoints.pop()!
        rollBack()
        model = before
      }
      const [begin, end, limit, reverse] = draw.read()
      const key = bytes(begin)
      const rows = yield* tx.getRange(key, bytes(end), { limit, reverse })
      assert.deepStrictEqual<unknown>(
        rows.map((row) => [text(row.key), text(row.value)]),
        select(model, begin, end, limit, reverse)
      )
      assert.strictEqual(text(yield* tx.get(key)), model.get(begin))
      assert.strictEqual(text(tx.applyWrites(key, yield* tx.getCommitted(key))), model.get(begin))
    }
  })
  yield* Effect.replicateEffect(backgroundStep(body), 60)
})

race("a rollback undoes the appends, buffered items and hooks since its savepoint, and no others", function*() {
  const ran: Array<string> = []
  const buffer = commitBuffer<string>("test", (_, items) => ran.push(...items))
  const work = (name: string) =>
    withAttempt((tx) => {
      buffer(tx).push(name)
      for (const hooks of [tx.onPreCommitted, tx.onCommit]) hooks.push(() => ran.push(name))
      return Transaction.setVersionstampedKey(["log", name, stamp], bytes(name))
    })
  const undone = withAttempt((tx) => Effect.map(work("undone"), tx.savepoint()))
  yield* transact(Effect.all([undone, work("kept"), undone]))
  assert.deepStrictEqual(ran, ["kept", "kept", "kept"])
  assert.lengthOf(yield* transact(Transaction.getRange(["log"])), 1)
})

const READS_OF_OWN_WRITES = {
  "a key that it has added to": Effect.map(Transaction.get(["n", 1]), (value) => value![0]),
  "a range that it has written to": Effect.map(Transaction.getRange(["n"]), ([row]) => row!.value[0])
}

for (const [subject, read] of Object.entries(READS_OF_OWN_WRITES)) {
  race(`a transaction depends on its read of ${subject}`, function*() {
    const drawNumber = transact(Effect.andThen(Transaction.add(["n", 1], 1), read))
    assert.deepStrictEqual(yield* overtake(drawNumber, drawNumber), [2, 1])
  })
}

const setStamped = Transaction.setVersionstampedValue(["log", 1], [stamp])
const append = Transaction.setVersionstampedKey(["log", stamp], Uint8Array.of(1))
const getAppended = withAttempt((tx) => {
  tx.setVersionstampedKey(bytes("q0000000000"), 1, Uint8Array.of(1))
  return tx.get(bytes("q1111111111"))
})
const writeTooMuch = (tx: Attempt) => tx.set(bytes("large"), new Uint8Array(100_001))

const REFUSED: ReadonlyArray<
  readonly [string, string, ...Array<Effect.Effect<unknown, never, Transaction.Transaction>>]
> = [
  ["reads a range with its versionstamped value", "AccessedUnreadable", setStamped, Transaction.getRange(["log"])],
  ["adds to its versionstamped value", "AccessedUnreadable", setStamped, Transaction.add(["log", 1], 1)],
  ["reads its log from the end", "AccessedUnreadable", append, Transaction.getRange(["log"], { reverse: true })],
  ["reads a key that its versionstamped key can become", "AccessedUnreadable", getAppended],
  ["catches the failure of a write", "EntryTooLarge", Effect.exit(Transaction.set([1], new Uint8Array(100_001)))],
  [
    "has buffered a write that is too large",
    "EntryTooLarge",
    onAttempt((tx) => tx.beforeCommit.push(() => writeTooMuch(tx)))
  ],
  [
    "appends more often than it can number",
    "TransactionTooLarge",
    onAttempt((tx) => Array.from({ length: 65_537 }, () => tx.nextUserVersion()))
  ]
]

/** Runs a body as `transactWith` does. */
const transactOnce: typeof transact = (body) =>
  Effect.flatMap(CurrentTenant, (tenant) => withDriver(tenant.backend, (driver) => runOnce(tenant, driver, body)))

describe.each([["a", transact], ["a caller-managed", transactOnce]] as const)("%s transaction", (_, run) => {
  for (const [description, reason, ...steps] of REFUSED) {
    race(`writes nothing if it ${description}`, function*() {
      assert.strictEqual(yield* outcome(run(Effect.all([pay, ...steps]))), reason)
      assert.isEmpty(yield* transact(Transaction.getRange([])))
    })
  }

  race("writes nothing if its body fails", function*() {
    assert.deepStrictEqual(yield* Effect.exit(run(Effect.andThen(pay, Effect.fail("declined")))), Exit.fail("declined"))
    assert.isEmpty(yield* transact(Transaction.getRange([])))
  })
})

race("a transaction that keeps one read conflict still depends on that key", function*() {
  const claim = backgroundStep((tx) =>
    Effect.map(tx.get(bytes("owner")), (owner) => {
      tx.keepReadConflict(bytes("owner"))
      tx.set(bytes("owner"), bytes("taken"))
      return owner === undefined
    })
  )
  assert.deepStrictEqual(yield* overtake(claim, claim), [false, true])
})

race(
  "a read with a limit starts on its side of a cleared range, and finds a write whose clear was rolled back",
  function*() {
    const set = (key: number) => Transaction.set([key], Uint8Array.of(1))
    const clear = Transaction.clearRange({ begin: [2], end: [3] })
    const last = (end: number) =>
      Effect.map(Transaction.getRange({ begin: [0], end: [end] }, { limit: 1, reverse: true }), ([row]) => row!.key)
    yield* transact(Effect.forEach([1, 3], set))
    assert.deepStrictEqual(yield* transact(Effect.andThen(clear, last(4))), [3])
    const [first] = yield* transact(Effect.andThen(clear, Transaction.getRange([], { limit: 1 })))
    assert.deepStrictEqual(first!.key, [1])
    const undoneClear = withAttempt((tx) => Effect.map(clear, tx.savepoint()))
    assert.deepStrictEqual(yield* transact(Effect.andThen(Effect.all([set(2), undoneClear]), last(3))), [2])
  }
)

race("a write that gets a versionstamp just before the commit is stored once", function*() {
  yield* transact(onAttempt((tx) => {
    tx.set(bytes("q0000000000"), bytes("entry"))
    tx.beforeCommit.push(() => tx.stampKey(bytes("q0000000000"), 1))
  }))
  assert.lengthOf(yield* backgroundStep((tx) => tx.getRange(bytes("q"), bytes("r"))), 1)
})

for (const canLoseReplies of [false, true]) {
  race(`each hook of a commit runs once, on ${canLoseReplies ? "a remote" : "an embedded"} store`, function*() {
    const backend = interceptCommits(yield* Backend.Backend, (_, commit) => commit, { canLoseReplies })
    const { run } = yield* Effect.provideService(controlledProcess, Backend.Backend, backend)
    const ran: Array<string> = []
    const names = ["onPreCommitted", "onResult", "onCommit", "onEnd"] as const
    yield* run(
      transact(Effect.andThen(pay, onAttempt((tx) => names.map((name) => tx[name].push(() => ran.push(name))))))
    )
    assert.deepStrictEqual(ran, [...names])
  })
}

race("an attempt without a commit marker ends with its commit, if its caller has been interrupted", function*() {
  const { hold, run } = yield* controlledProcess
  const held = yield* hold("paid")
  let ends = 0
  const payer = yield* Effect.forkChild(
    run(transact(Effect.andThen(pay, onAttempt((tx) => tx.onEnd.push(() => ends++)))))
  )
  yield* Effect.all([held.reached, Fiber.interrupt(payer), held.release, Effect.sleep(10)])
  assert.strictEqual(ends, 1)
})
