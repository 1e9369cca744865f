/** Helpers for the tests of what an interrupted fiber does to its activity or child. */
import { Effect, Layer, Struct } from "effect"
import { type DgenWorkflow, Tenant } from "effect-dgen"
import * as Ranges from "../../src/internal/base/encoding/tuple/ranges.ts"
import { CurrentAttempt } from "../../src/internal/store/transaction/attempt/service.ts"
import * as Chunks from "../../src/internal/store/transaction/operations/chunks.ts"
import { decodeEntry, keyOf, readEntry, RULES, writeEntry } from "../../src/internal/workflows/storage/layout.ts"
import { until, untilTrue } from "../support/until.ts"
import { Child, concurrently, detailOf, Flow, inOrder, listUnsettled, note } from "./observe.ts"
import { type Body, startProcess, step } from "./support.ts"

export type Log = Array<string>

export const child = (n = 1) => Child.execute({ n })

export const discarded = (n = 1) => Child.execute({ n }, { discard: true })

export const after = (log: Log, line: string) => untilTrue(() => log.includes(line))

/** Longer than a run lingers, so that a wait with a time limit would end first. */
export const SLOW = "2 seconds"

/** An activity that takes `SLOW`, and then logs "end NAME". */
export const slow = (log: Log, name: string) => step(log, name, Effect.delay(note(log, `end ${name}`), SLOW))

/** An activity that never ends by itself. Once cancelled, it takes `SLOW` to log "killed NAME". */
export const dying = (log: Log, name: string) =>
  step(log, name, Effect.onInterrupt(Effect.never, () => Effect.delay(note(log, `killed ${name}`), SLOW)))

/** A step that logs nothing, and ends like `end` once `line` is in the log. */
export const upon = (log: Log, line: string, end: Effect.Effect<unknown, string> = Effect.void) =>
  step([], `upon ${line}`, Effect.andThen(after(log, line), end))

export const failUpon = (log: Log, line: string) => upon(log, line, Effect.fail("no"))

export const timeOut = (work: Body): Body => Effect.as(Effect.timeoutOption(work, "1 second"), "")

/** The ways to interrupt the fiber that runs `work`, once `line` is in the log, and to go on. */
export const WAYS_TO_LEAVE: Record<string, (work: Body, log: Log, line: string) => Body> = {
  "a timeout": timeOut,
  "a lost race": (work, log, line) => Effect.race(work, upon(log, line)),
  "a failed sibling": (work, log, line) => Effect.orElseSucceed(concurrently(work, failUpon(log, line)), () => ""),
  "the end of a scope": (work, log, line) =>
    Effect.scoped(inOrder(Effect.as(Effect.forkScoped(work), ""), upon(log, line)))
}

/** Runs `Flow` and `Child` in one process. */
export const startFamily = (
  parent: Body | ((n: number) => Body),
  ofChild: Body | ((n: number) => Body),
  options?: DgenWorkflow.LayerOptions,
  [parentWorkflow, childWorkflow] = [Flow, Child]
) => {
  const toFunction = (body: typeof parent) => ({ n }: { readonly n: number }) =>
    Effect.isEffect(body) ? body as Body : body(n)
  return startProcess(
    Layer.merge(parentWorkflow.toLayer(toFunction(parent)), childWorkflow.toLayer(toFunction(ofChild))),
    options
  )
}

export const untilEnded = (n = 1, workflow = Flow) =>
  Effect.map(
    until(detailOf(n, workflow), ({ status }) => ["succeeded", "failed", "interrupted"].includes(status)),
    ({ status }) => status
  )

/** The texts of the steps and children that are left to settle. */
export const leftToSettle = Effect.map(
  listUnsettled,
  (rows) => rows.flatMap((row) => row.cutOff.map(({ text }) => text))
)

/** Makes the history of `Flow` look as if writers with these versions of the rules had started it, and had run it so far. */
export const storeWithRules = Effect.fnUntraced(function*(ofStart: number, ofMarks: number | undefined) {
  const address = { workflow: "Flow", id: yield* Flow.executionId({ n: 1 }) }
  yield* Tenant.transact(Effect.gen(function*() {
    const tx = yield* CurrentAttempt
    const payload = yield* readEntry(tx, address, "history", ["payload"])
    writeEntry(tx, keyOf(tx, address, "history", ["payload"]), { ...payload!, rules: ofStart })
    const marks = keyOf(tx, address, "history", ["turn"])
    for (const row of Chunks.assemble(yield* tx.getRange(marks, Ranges.endOf(marks)))) {
      const entry = Struct.omit(decodeEntry(row)!, ["rules"])
      writeEntry(tx, Chunks.keyOf(row), ofMarks === undefined ? entry : { ...entry, rules: ofMarks })
    }
  }))
})

/** As if this release had started the execution, and release 0.1 had run it so far. */
export const storeAsRunByOlderRelease = storeWithRules(RULES, undefined)
