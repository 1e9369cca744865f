/** No wait for a key outlasts its change, wherever that change falls. */
import { assert } from "@effect/vitest"
import { Effect, Fiber } from "effect"
import { type Backend, Tenant, Transaction } from "effect-dgen"
import { NO_KEY } from "../../../src/internal/base/time/testTime.ts"
import { runTransaction } from "../../../src/internal/store/transaction/retries/retryLoop.ts"
import { notifySubscribers } from "../../../src/internal/store/watches/keyWatcher.ts"
import { PollGate, pollingTenants } from "../../../src/internal/store/watches/pollGate.ts"
import { SharedWatch } from "../../../src/internal/store/watches/sharedWatch.ts"
import { sendSignal } from "../../../src/internal/store/watches/watch.ts"
import { waitUntil, withWatchLoop } from "../../../src/internal/store/watches/watchLoop.ts"
import { failWith } from "../../support/commits.ts"
import { outcome } from "../../support/driver.ts"
import { backgroundStep, backUp, race } from "../../support/races.ts"
import { atOnce, within } from "../../support/within.ts"
import { makeWatcher } from "./watcher.ts"

/** Starts a wait, and asserts that it lasts. Returns the effect that awaits its end. */
const begin = Effect.fnUntraced(function*<A, E>(wait: Effect.Effect<A, E>) {
  const fiber = yield* Effect.tap(Effect.forkScoped(wait), Effect.sleep(10))
  assert.isUndefined(fiber.pollUnsafe())
  return Fiber.join(fiber)
})

const share = Effect.fnUntraced(function*(...options: Parameters<typeof makeWatcher>) {
  const watcher = yield* makeWatcher(...options)
  const watch = new SharedWatch(watcher.tenant, yield* Effect.scope, watcher.key)
  const observe = Effect.suspend(() => runTransaction(watcher.tenant, watch.beginRead()))
  return { ...watcher, watch, observe, wait: Effect.flatMap(observe, (observed) => begin(watch.awaitChange(observed))) }
})

const restore = Effect.flatMap(backUp, (backup) => backup.restore)

race("a shared watch reports what has happened between a read and its wait", function*() {
  const { change, observe, watch } = yield* share()
  for (const event of [change(1), change(2), Effect.sync(() => watch.wakeAll())]) {
    const [observed] = yield* Effect.all([observe, event, Effect.sleep(10)])
    yield* atOnce(watch.awaitChange(observed))
  }
})

race("a shared watch reports each local commit without the store's watch, also after a listener has left", function*() {
  const { run, wait, write } = yield* share("are lost")
  for (const value of [1, 2]) {
    const woken = yield* Effect.tap(wait, Effect.scoped(wait))
    yield* atOnce(Effect.andThen(run(write(value)), woken))
  }
})

race("a listener with a newer value wakes those whose shared watch was lost", function*() {
  const { change, wait } = yield* share("are lost")
  const [woken] = yield* Effect.all([wait, change(1), wait])
  yield* atOnce(woken)
})

race("a shared watch wakes its listeners when the store fails", function*() {
  const { link, observe, watch } = yield* share()
  const observed = yield* observe
  link.check = failWith("DiskFull")
  yield* atOnce(watch.awaitChange(observed))
})

race("a key counts as changed after a restore, even with the same value", function*() {
  const { observe, watch } = yield* share()
  const isUnchanged = watch.isUnchanged(yield* observe)
  assert.deepStrictEqual([yield* isUnchanged, yield* Effect.andThen(restore, isUnchanged)], [true, false])
})

race("with signals, a wait ends at a signal, at a write that a check finds, and after a restore", function*() {
  const requests: Array<Backend.WatchRequest> = []
  let wasWritten = true
  const { observe, wait, watch } = yield* share("work", {
    signals: { watch: (request) => requests.push(request), wasWritten: () => Effect.succeed(wasWritten) }
  })
  const signalled = yield* wait
  requests[0]!.fire()
  const [, observed, checked] = yield* Effect.all([signalled, observe, wait])
  assert.isFalse(yield* Effect.tap(watch.isUnchanged(observed), checked))
  wasWritten = false
  assert.isTrue(yield* watch.isUnchanged(observed))
  assert.isFalse(yield* Effect.andThen(restore, watch.isUnchanged(observed)))
  yield* watch.awaitChange(observed)
})

race("a watch loop does not wait if its watch has fired during its work", function*() {
  const { change, key, tenant } = yield* makeWatcher()
  yield* atOnce(withWatchLoop(tenant, (loop) => {
    const read = runTransaction(tenant, (tx) => Effect.sync(() => loop.watch(tx, key)))
    return loop.iterate(Effect.all([read, change(1), Effect.sleep(10)]))
  }))
})

race("a watch loop reads a key again after a failed attempt, a failed iteration or a notification", function*() {
  const { fail, key, run, tenant, write } = yield* makeWatcher("are lost")
  const mustRead: Array<boolean> = []
  yield* fail("Conflict", "reads")
  yield* withWatchLoop(tenant, (loop) => {
    const read = runTransaction(tenant, (tx) => {
      mustRead.push(loop.watch(tx, key))
      loop.wake()
      return Transaction.add(["reads"], 1)
    })
    const failing = Effect.flip(loop.iterate(Effect.andThen(read, Effect.fail("not processed"))))
    return Effect.all([failing, loop.iterate(read), loop.iterate(Effect.andThen(run(write(1)), read))])
  })
  assert.deepStrictEqual(mustRead, [true, true, true, true])
})

for (const knowsVersion of [true, false]) {
  const store = knowsVersion ? "has reported no commits" : "cannot report commits"
  race(`a lost watch is replaced in time among many tenants, if the store ${store} until then`, function*() {
    let version = 1
    const directoryVersion = () => knowsVersion ? version : undefined
    const { change, key, tenant } = yield* makeWatcher("are lost", { directoryVersion })
    pollingTenants(tenant.backend).count += 1_000
    const found = yield* begin(waitUntil(tenant, key, (tx) => tx.get(key)))
    yield* Effect.delay(change(1), "65 seconds")
    version++
    yield* within(31_000, found)
  })
}

race("a watch loop continues after a failed watch, and its poll replaces a lost one", function*() {
  const { key, link, tenant } = yield* makeWatcher("are lost")
  const error = yield* Effect.flip(failWith("Unavailable"))
  yield* withWatchLoop(
    tenant,
    Effect.fnUntraced(function*(loop) {
      const wait = begin(outcome(loop.iterate(runTransaction(tenant, (tx) => Effect.sync(() => loop.watch(tx, key))))))
      const failed = yield* wait
      for (const watch of link.watches) watch.fail(error)
      assert.deepStrictEqual([yield* failed, yield* Effect.flatten(wait)], ["Unavailable", "success"])
      link.watches.clear()
      yield* Effect.asVoid(wait)
      assert.strictEqual(link.watches.size, 1)
    })
  )
})

race("a watch loop without a watch waits for its backoff or its poll", function*() {
  const { tenant } = yield* makeWatcher()
  yield* withWatchLoop(
    tenant,
    (loop) =>
      Effect.forEach(
        [() => loop.backOff(50), () => loop.pollAfter(50, 0, NO_KEY)],
        (work) => atOnce(Effect.flatten(begin(loop.iterate(Effect.sync(work)))))
      )
  )
})

race("a commit tells the driver that subscribers and waiters must hear of it", function*() {
  const { key, run } = yield* makeWatcher("work", {
    signals: { watch: () => {}, wasWritten: () => Effect.succeed(false) }
  })
  const requestOf = (write: typeof sendSignal) =>
    run(backgroundStep((tx) => Effect.map(Effect.sync(() => write(tx, key)), () => tx.toCommitRequest())))
  const [change, signal] = [yield* requestOf(notifySubscribers), yield* requestOf(sendSignal)]
  assert.deepStrictEqual([change.mayHaveSubscribers, change.isAwaited, signal.isAwaited], [true, true, true])
  assert.deepStrictEqual(signal.mutations.map(({ op }) => op), ["clear"])
})

race("one of ten tenants is polled once within two minutes of its start, and of a restore", function*() {
  const { tenant } = yield* makeWatcher("work", { directoryVersion: () => 1 })
  const gate = new PollGate(tenant)
  pollingTenants(tenant.backend).count += 10
  const polls = Effect.sync(() => Array.from({ length: 120 }).filter(() => gate.tryPoll(1_000)).length)
  assert.deepStrictEqual(yield* Effect.all([polls, polls, Effect.andThen(restore, polls)]), [1, 0, 1])
})

for (const witness of ["its layer", "the store"]) {
  race(`one of very many tenants is polled within the poll's limit after a write that ${witness} reports`, function*() {
    const changes = { count: 0 }
    const isOwn = witness === "its layer"
    const { tenant } = yield* makeWatcher("work", { directoryVersion: () => isOwn ? undefined : changes.count })
    const gate = new PollGate({ ...tenant, writes: isOwn ? changes : undefined })
    pollingTenants(tenant.backend).count += 1_000_000
    const countPolls = () => Array.from({ length: 60 }).filter(() => gate.tick(1_000, 20_000)).length
    gate.mark()
    assert.isAtMost(countPolls(), 1)
    changes.count++
    assert.strictEqual(countPolls(), 3)
  })
}

race("the application's watch fires at a change, and fails if the store can no longer watch its key", function*() {
  for (const [fault, expected] of [["work", "success"], ["fail", "Unavailable"]] as const) {
    const { change, run } = yield* makeWatcher(fault)
    const { changed } = yield* run(Tenant.transact(Transaction.watch(["watched"])))
    assert.strictEqual(yield* outcome(Effect.andThen(change(1), changed)), expected)
  }
})
