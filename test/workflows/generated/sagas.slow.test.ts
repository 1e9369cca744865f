/**
 * Runs generated sagas against a provider's ledger, for the guarantee "An execution that has ended owes nothing".
 * `SEEDS=2000` runs more seeds.
 */
import { assert, describe, it } from "@effect/vitest"
import { Array, Effect } from "effect"
import { seeds } from "../../support/seed.ts"
import { byTier } from "../../support/tier.ts"
import { GATE_CHILD_SEEDS, generateWithChildren, STYLES } from "./sagas/children.ts"
import { HOUR } from "./sagas/journal.ts"
import { generateWithMistake, MISTAKES } from "./sagas/mistakes.ts"
import { format, GATE_SEEDS, generate, NEW_STEP, type Node, nodesOf, REUSED_NAME, type Saga } from "./sagas/program.ts"
import { runSaga } from "./sagas/run.ts"
import { GATE_CALL_SEEDS, generateWithCalls } from "./sagas/serverCalls.ts"

/** Asserts that a saga violates nothing, and returns the number of its commits. */
const verify = Effect.fnUntraced(function*(saga: Saga) {
  const { commits, ends, journal, logs, violations } = yield* runSaga(saga)
  if (violations.length === 0) return commits
  const { root, ...events } = saga
  const details = [events, ...ends, ...journal].map((each) => JSON.stringify(each))
  return assert.fail([violations.join("; "), format(root), ...details, ...logs].join("\n"))
})

describe("generated sagas", () => {
  it("the fixed seeds of the gate use every construct and every event", () => {
    const sagas = Array.range(1, GATE_SEEDS).map(generate)
    const kinds = Array.dedupe(sagas.flatMap(({ root }) => nodesOf(root)).map(({ kind }) => kind))
    const choices = ["afterRefusal", "afterError", "afterTimeout", "race", "namedRace"]
    const groups = ["sequence", "all", "pool", "deadline", "fork", "forkDetach", "child"]
    assert.sameMembers(kinds, ["request", "booking", "take", "debit", "ship", "sleep", ...choices, ...groups])
    assert.includeMembers(sagas.map(({ crash }) => crash?.kind), ["before", "after", "shutdown"])
    assert.includeMembers(sagas.map(({ cancel }) => cancel?.isUnsafe), [true, false])
    assert.include(sagas.map(({ cancel }) => cancel?.number), 0)
    assert.includeMembers(sagas.map(({ fault }) => fault?.isDeploy), [true, false])
    assert.includeMembers(sagas.map(({ fault }) => fault?.millis), [10.5 * HOUR, 30 * HOUR, Infinity])
    assert.includeMembers(sagas.map(({ fault }) => fault?.labels), [REUSED_NAME, NEW_STEP])
    assert.includeMembers(sagas.map(({ operator }) => operator), ["waits", "resumes", "interrupts", "givesUp"])
    const terminated = sagas.filter(({ cancel }) => cancel?.terminateMillis !== undefined)
    assert.includeMembers(terminated.map(({ cancel }) => cancel!.isUnsafe), [true, false])
    assert.includeMembers(sagas.map(({ crash }) => crash?.downMillis), [0, 9 * HOUR, 48 * HOUR])
    assert.includeMembers(sagas.map(({ suspendsOnFailure }) => suspendsOnFailure), [true, false])
  })

  it("the fixed seeds of the gate call children in every style, and have grandchildren and each grace", () => {
    const sagas = Array.range(1, GATE_CHILD_SEEDS).map(generateWithChildren)
    const childrenOf = (node: Node) => nodesOf(node).filter((each) => each.kind === "child")
    const children = sagas.flatMap(({ root }) => childrenOf(root))
    assert.sameMembers(Array.dedupe(children.map(({ style }) => style)), [...STYLES])
    assert.isTrue(children.some((child) => childrenOf(child).length > 1))
    assert.includeMembers(sagas.map(({ graceMillis }) => graceMillis), [undefined, 0, 500])
  })

  it("the fixed seeds of the gate call a server in every way", () => {
    const sagas = Array.range(1, GATE_CALL_SEEDS).map(generateWithCalls)
    const calls = sagas.flatMap(({ root }) => nodesOf(root)).filter((node) => node.kind === "serverCall")
    assert.includeMembers(calls.map(({ message }) => message), ["Pay", "Hold", "Charge"])
    for (const option of ["guard", "isRetried", "paysBill", "timeoutMillis"] as const) {
      assert.includeMembers(calls.map((call) => Boolean(call[option])), [true, false], option)
    }
    for (const option of ["compensates", "removesLetters", "killMillis"] as const) {
      assert.includeMembers(sagas.map(({ bank }) => Boolean(bank![option])), [true, false], option)
    }
  })

  for (const seed of seeds(byTier({ quick: GATE_SEEDS, full: 300 }))) {
    it.live(`an ended saga owes nothing, through cancellations, crashes, bad deploys and an operator's retries (seed ${seed})`, () =>
      verify(generate(seed)))
  }

  for (const seed of seeds(byTier({ quick: GATE_CHILD_SEEDS, full: 200 }))) {
    it.live(`no child outlives its parent's fallback or clean-up, through timeouts, races and failures (seed ${seed})`, () =>
      verify(generateWithChildren(seed)))
  }

  for (const seed of seeds(byTier({ quick: GATE_CALL_SEEDS, full: 200 }))) {
    it.live(`calls and takes lose no payment and double none, through kills, dead letters and retries (seed ${seed})`, () =>
      verify(generateWithCalls(seed)))
  }

  for (const seed of seeds(MISTAKES.length * byTier({ quick: 4, full: 20 }))) {
    it.live(`a saga with a mistake in its code stops before that does harm, and then ends as any other (seed ${seed})`, () =>
      verify(generateWithMistake(seed)))
  }

  // Not `seeds`, because each of these runs its saga again for each of its commits, which can take minutes.
  for (const offset of Array.range(0, byTier({ quick: 0, full: 9 }))) {
    const seed = seeds(1)[0]! + offset
    it.live(
      `a saga that is cancelled at any commit, and crashes soon after, owes nothing (seed ${seed})`,
      () =>
        Effect.gen(function*() {
          const generated = generate(seed)
          const hasBooking = nodesOf(generated.root).some(({ kind }) => kind === "booking")
          // A booking that a crash has cut off leaves no trace, so code with a new step before it cannot know of it.
          const fault = hasBooking && generated.fault?.labels === NEW_STEP ? undefined : generated.fault
          const orders = generated.orders.slice(1, 2).map((order) => ({ ...order, name: "a" }))
          const saga = { ...generated, fault, orders }
          const commits = yield* verify({ ...saga, cancel: undefined, crash: undefined })
          for (let commit = 1; commit <= commits; commit++) {
            const kind = commit % 3 === 0 ? "before" : "after"
            // The provider forgets a key after a day, and only `compensable` stops repeating a request before that.
            const downMillis = commit % 2 === 0 ? (hasBooking ? 9 : 48) * HOUR : 0
            const crash = { after: "commit", number: commit + commit % 4, kind, downMillis } as const
            const cancel = { after: "commit", number: commit, isUnsafe: commit % 5 === 0 } as const
            yield* verify({ ...saga, cancel, crash })
            if (commit % 3 === 1) {
              yield* verify({ ...saga, cancel: { ...cancel, isUnsafe: true, terminateMillis: 0 }, crash })
            }
          }
        }),
      600_000
    )
  }
})
