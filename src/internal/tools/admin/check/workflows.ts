/** Checks the rows of workflow executions against their state rows and their jobs (`workflows/executions.ts`). */
import * as Effect from "effect/Effect"
import type { KeyValue } from "../../../../Backend.ts"
import * as Tuple from "../../../../Tuple.ts"
import * as Bytes from "../../../encoding/bytes.ts"
import { unpackOrEmpty } from "../../../encoding/unpackOrEmpty.ts"
import type { Attempt } from "../../../transaction/attempt.ts"
import * as Chunks from "../../../transaction/chunks.ts"
import { jobScopeOf } from "../../../workflows/executions.ts"
import * as Layout from "../../../workflows/layout.ts"
import { type CheckPage, type Finding, Findings } from "./finding.ts"

const ENTRY_KINDS: ReadonlySet<unknown> = new Set(["history", "result", "waits"])
const KINDS: ReadonlySet<unknown> = new Set([...ENTRY_KINDS, "state", "status", "signal", "parent"])

export const checkWorkflows = Effect.fnUntraced(function*(
  tx: Attempt,
  from: Uint8Array | undefined,
  limit: number
): Effect.fn.Return<CheckPage> {
  const prefix = Layout.workflowsPrefix(tx.prefix)
  const { begin, end } = Tuple.range([], prefix)
  const rows = yield* tx.getRange(from ?? begin, end, { limit, snapshot: true })
  const found = yield* Effect.forEach(rows, (row) => checkRow(tx, row, prefix), { concurrency: 16 })
  const next = rows.length < limit ? undefined : Bytes.keyAfter(rows.at(-1)!.key)
  return { findings: found.flat(), checkedCount: rows.length, next }
})

const checkRow = Effect.fnUntraced(function*(
  tx: Attempt,
  { key }: KeyValue,
  prefix: Uint8Array
): Effect.fn.Return<ReadonlyArray<Finding>> {
  const elements = unpackOrEmpty(key, prefix)
  const [workflow, kind] = elements
  const id = elements[kind === "status" ? 4 : 2]
  const findings = new Findings("tenant", "")
  if (typeof workflow !== "string" || typeof id !== "string" || !KINDS.has(kind)) {
    findings.add("unknown", "unknown key among the workflow keys")
    return findings.all
  }
  const address = { workflow, id }
  const report = (type: Finding["kind"], problem: string) =>
    findings.add(type, `${Layout.formatAddress(address)}: ${problem}`)
  const exists = (other: Uint8Array) => Effect.map(tx.get(other, true), (value) => value !== undefined)
  const hasJob = () => exists(jobScopeOf(tx, address).keys.job(id))
  const bytes = yield* tx.get(Layout.keyOf(tx, address, "state"), true)
  const state = bytes && Layout.decodeState(bytes)
  if (bytes === undefined) {
    if (kind !== "history" || !(yield* hasJob())) report("orphan", `a ${kind} row belongs to no execution`)
  } else if (state === undefined) {
    if (kind === "state") report("unreadable", "the state row cannot be decoded")
  } else if (kind === "state") {
    if (!(yield* exists(Layout.statusKey(tx, address, state)))) report("missing", "the status index has no entry")
    const needsJob = state.status === "running" || Layout.isFinished(state)
    if (needsJob && !(yield* hasJob())) report("missing", "the execution has no job")
  } else if (kind === "status" && !Tuple.equalsBytes(key, Layout.statusKey(tx, address, state))) {
    report("orphan", "an entry of the status index does not match the state row")
  }
  // The first chunk stands for its entry.
  if (ENTRY_KINDS.has(kind) && elements.at(-2) === 1) {
    const value = yield* Chunks.read(tx, Tuple.pack(elements.slice(0, -2), prefix), true)
    if (Layout.decodeEntry(value!) === undefined) report("unreadable", `a ${kind} entry cannot be decoded`)
  }
  return findings.all
})
