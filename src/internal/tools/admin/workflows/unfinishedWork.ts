/**
 * Finds the work of an execution that can still have an effect: its children, its detached executions and the elements of
 * its `DurableQueue`s, and theirs in turn. An operator who refunds before that work has ended can refund twice, or refund an
 * order that then ships. The search also goes through finished executions, because their children can outlive them.
 *
 * All reads are bounded snapshot reads, and a damaged row counts as missing, so the search never fails a command.
 */
import * as Effect from "effect/Effect"
import type * as Tuple from "../../../../Tuple.ts"
import { sanitizeText } from "../../../base/diagnostics/sanitize.ts"
import { keyAfter } from "../../../base/encoding/singleKey.ts"
import * as Ranges from "../../../base/encoding/tuple/ranges.ts"
import { unpackOrEmpty } from "../../../base/encoding/unpackOrEmpty.ts"
import { DURABLE_QUEUE_PREFIX } from "../../../base/platform/effectInternals.ts"
import { allReads } from "../../../base/runtime/eager.ts"
import { getJobKeys } from "../../../jobs/definition/model.ts"
import { decodeRow } from "../../../jobs/storage/row.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import * as Chunks from "../../../store/transaction/operations/chunks.ts"
import { toQueueJob } from "../../../workflows/durableQueue/jobNames.ts"
import { keyOfId, type Mark } from "../../../workflows/replay/marks.ts"
import * as Layout from "../../../workflows/storage/layout.ts"
import { printElement } from "../display/tupleSyntax.ts"
import { mayShowKeys } from "../shared/workflowLookup.ts"

/**
 * Work that has not finished, and that an execution or one of its descendants has started or joined.
 *
 * @stability unstable
 */
export interface UnfinishedWork {
  /** A `detached` execution has no link to those that use it, so the tools cannot tell whether it is shared. */
  readonly kind: "child" | "detached" | "element"
  /** The name of the workflow. For the element of a `DurableQueue`, it is the type of its job, as the CLI accepts it. */
  readonly name: string
  /** The id of the execution or the job. */
  readonly id: string
  /** The idempotency key of an execution, unless its payload has redacted fields. */
  readonly idempotencyKey?: string
  /** The status of the execution, or the state of the job. */
  readonly status: string
  /**
   * Whether something else relies on it, or on the execution that has started it: another parent that has succeeded, has not
   * finished or compensates with it, or code outside any workflow that has started it.
   */
  readonly isShared: boolean
}

/** The limits of one search, so that it fits a transaction. */
const [MAX_EXECUTIONS, MAX_BYTES, MAX_PARENTS] = [2_000, 10_000_000, 100]

const ROWS_PER_READ = 100
const CONCURRENCY = 16

/** The name of the recorded start of an execution that is not a child. The groups are its workflow and its id. */
const DETACHED_START = /^execute\/(.*)\/(.*)#\d+$/s

interface Visit {
  readonly address: Layout.Address
  readonly state: Layout.State
  readonly kind: "child" | "detached"
  /** The execution through which the search has found this one. */
  readonly starter: Visit | undefined
}

export interface Search {
  readonly unfinished: ReadonlyArray<UnfinishedWork>
  /** The states of the descendants that have finished. */
  readonly finished: ReadonlyArray<Pick<Visit, "address" | "state">>
  /** Whether the search has reached a limit, so that there may be more. */
  readonly isTruncated: boolean
}

class Walk {
  readonly visits = new Map<string, Visit>()
  readonly elements = new Map<string, { readonly work: UnfinishedWork; readonly starter: Visit }>()
  isTruncated = false
  readonly #tx: Attempt
  readonly #seen = new Set<string>()
  #bytes = 0

  constructor(tx: Attempt, root: Visit) {
    this.#tx = tx
    this.#seen.add(Layout.toAddressKey(root.address))
    this.visits.set(Layout.toAddressKey(root.address), root)
  }

  /** Reads what an execution has started, and returns the executions among it that are new to the search. */
  expand(starter: Visit): Effect.Effect<ReadonlyArray<Visit>> {
    return Effect.gen({ self: this }, function*() {
      const { children, operations } = yield* this.#readStarts(starter.address)
      const detached = operations.flatMap((name) => {
        const [, workflow, id] = DETACHED_START.exec(name) ?? []
        return id === undefined ? [] : [{ workflow: workflow!, id }]
      })
      const found = yield* allReads([
        ...children.map((address) => this.#visit(address, "child", starter)),
        ...detached.map((address) => this.#visit(address, "detached", starter))
      ])
      yield* allReads(operations.map((name) => this.#readElement(name, starter)))
      return found.flat()
    })
  }

  #isNew(key: string): boolean {
    if (this.#seen.has(key)) return false
    if (this.#seen.size > MAX_EXECUTIONS) {
      this.isTruncated = true
      return false
    }
    this.#seen.add(key)
    return true
  }

  #visit(address: Layout.Address, kind: Visit["kind"], starter: Visit): Effect.Effect<ReadonlyArray<Visit>> {
    const key = Layout.toAddressKey(address)
    if (!this.#isNew(key)) return Effect.succeed([])
    return Effect.map(Layout.peekState(this.#tx, address), (state) => {
      if (state === undefined) return []
      const visit = { address, state, kind, starter }
      this.visits.set(key, visit)
      return [visit]
    })
  }

  #readElement(operation: string, starter: Visit): Effect.Effect<void> {
    const job = toQueueJob(operation)
    if (job === undefined) return Effect.void
    const [name, id] = [printElement(job.type), printElement(job.id)]
    if (!this.#isNew(`${name} ${id}`)) return Effect.void
    return Effect.map(this.#tx.get(getJobKeys(this.#tx.prefix, job.type).job(job.id), "snapshot"), (bytes) => {
      // A dead job counts, because an operator can requeue it.
      const status = (bytes && decodeRow(bytes))?.state ?? "finished"
      if (status === "finished") return
      this.elements.set(`${name} ${id}`, { work: { kind: "element", name, id, status, isShared: false }, starter })
    })
  }

  /** A start by the function has an entry. One by an activity, or one that was cancelled, has only a mark. */
  #readStarts(address: Layout.Address) {
    const history = Layout.keyOf(this.#tx, address, "history")
    const read = (...path: Tuple.Tuple) => this.#read(Layout.keyOf(this.#tx, address, "history", path))
    // Without the byte that ends a packed string, a key is the start of all names that begin with that string.
    const readOperations = (start: string) =>
      this.#read(Layout.keyOf(this.#tx, address, "history", ["value", start]).slice(0, -1))
    const pathOf = (value: Chunks.ChunkedValue) => unpackOrEmpty(Chunks.keyOf(value), history).map(String)
    const reads = [
      read("child"),
      read("turn"),
      readOperations("execute/"),
      readOperations(`offer/${DURABLE_QUEUE_PREFIX}`)
    ]
    return Effect.map(allReads(reads), ([children, markRows, ...entries]) => {
      const marks = markRows!.flatMap((row) => Layout.decodeEntry(row)?.value as ReadonlyArray<Mark> | undefined ?? [])
      const marked = marks.filter(([id]) => id.startsWith(`["value"`)).map(([id]) =>
        String(Layout.fromEventKey(keyOfId(id))[1])
      )
      return {
        children: children!.map(pathOf).map(([, workflow = "", id = ""]) => ({ workflow, id })),
        operations: [...entries.flat().map((entry) => pathOf(entry)[1] ?? ""), ...marked]
      }
    })
  }

  #read(prefix: Uint8Array): Effect.Effect<ReadonlyArray<Chunks.ChunkedValue>> {
    return Effect.gen({ self: this }, function*() {
      const rows = []
      for (let from = prefix;; from = keyAfter(rows.at(-1)!.key)) {
        if (this.#bytes > MAX_BYTES) {
          this.isTruncated = true
          return Chunks.assemble(rows, "partial")
        }
        const page = yield* this.#tx.getRange(from, Ranges.endOf(prefix), { limit: ROWS_PER_READ, snapshot: true })
        for (const { key, value } of page) this.#bytes += key.length + value.length
        rows.push(...page)
        if (page.length < ROWS_PER_READ) return Chunks.assemble(rows)
      }
    })
  }

  /** Whether something outside the search relies on an execution itself. */
  hasOtherUser({ address, kind, state }: Visit): Effect.Effect<boolean> {
    return Effect.gen({ self: this }, function*() {
      if (kind === "child" && state.owner === undefined) return true
      const tx = this.#tx
      const options = { within: [address.id], limit: MAX_PARENTS, snapshot: true } as const
      const links = yield* Layout.Parents.in(tx.prefix, [address.workflow]).range(tx, options)
      const others = links.flatMap(({ key }) => key ? [{ workflow: key[1], id: key[2] }] : [])
        .filter((parent) => !this.visits.has(Layout.toAddressKey(parent)))
      // A parent that has failed still relies on a child that its compensation has started, which is then protected.
      const isProtected = others.length > 0 &&
        (yield* tx.get(Layout.protectionKey(tx, address), "snapshot")) !== undefined
      const relies = yield* allReads(others.map(Effect.fnUntraced(function*(parent) {
        const linkKey = Layout.keyOf(tx, parent, "history", ["child", address.workflow, address.id])
        const [state, link] = yield* allReads([Layout.peekState(tx, parent), Chunks.read(tx, linkKey, "snapshot")])
        // Without a link, an earlier execution with the same id was the parent.
        if (link === undefined) return false
        const compensatesWithIt = isProtected && Layout.decodeEntry(link)?.released === undefined
        return compensatesWithIt || state?.status === "succeeded" || Layout.isUnfinished(state)
      })))
      return links.length === MAX_PARENTS || relies.includes(true)
    })
  }
}

export const findUnfinishedWork = Effect.fnUntraced(function*(
  tx: Attempt,
  address: Layout.Address,
  state: Layout.State
): Effect.fn.Return<Search> {
  const root: Visit = { address, state, kind: "child", starter: undefined }
  const walk = new Walk(tx, root)
  for (let level: ReadonlyArray<Visit> = [root]; level.length > 0;) {
    level = (yield* Effect.forEach(level, (visit) => walk.expand(visit), { concurrency: CONCURRENCY })).flat()
  }
  const descendants = [...walk.visits.values()].slice(1)
  const open = descendants.filter(({ state }) => !Layout.isFinished(state))
  /** Returns an execution and those through which the search has found it, without the root. */
  const lineOf = (visit: Visit): ReadonlyArray<Visit> => {
    const line = []
    for (let each = visit; each.starter !== undefined; each = each.starter) line.push(each)
    return line
  }
  const elements = [...walk.elements.values()]
  const asked = new Set([...open, ...elements.map(({ starter }) => starter)].flatMap(lineOf))
  const shared = new Set(yield* Effect.filter(asked, (visit) => walk.hasOtherUser(visit), { concurrency: CONCURRENCY }))
  const isShared = (visit: Visit) => lineOf(visit).some((each) => shared.has(each))
  const workflows = new Set(open.map(({ address }) => address.workflow))
  const withKeys = yield* Effect.filter(workflows, (name) => mayShowKeys(tx, name), { concurrency: CONCURRENCY })
  return {
    unfinished: [
      ...open.map((visit): UnfinishedWork => ({
        kind: lineOf(visit).some(({ kind }) => kind === "detached") ? "detached" : "child",
        name: sanitizeText(visit.address.workflow),
        id: sanitizeText(visit.address.id),
        ...visit.state.key && withKeys.includes(visit.address.workflow) && { idempotencyKey: visit.state.key },
        status: visit.state.status,
        isShared: isShared(visit)
      })),
      ...elements.map(({ starter, work }) => ({ ...work, isShared: isShared(starter) }))
    ],
    finished: descendants.filter(({ state }) => Layout.isFinished(state)),
    isTruncated: walk.isTruncated
  }
})
