/**
 * Lists and counts the children of an execution, so that an operator finds the failed ones among thousands. No index has
 * a parent's children by status, so both read the parent's links to its children, in one transaction per page.
 */
import type * as DateTime from "effect/DateTime"
import * as Effect from "effect/Effect"
import * as Record from "effect/Record"
import * as Cursor from "../../../base/encoding/cursor.ts"
import { unpackOrEmpty } from "../../../base/encoding/unpackOrEmpty.ts"
import { allReads } from "../../../base/runtime/eager.ts"
import { toDateTime } from "../../../jobs/definition/model.ts"
import { readJobManifest } from "../../../jobs/storage/manifest.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import { CurrentAttempt } from "../../../store/transaction/attempt/service.ts"
import * as Chunks from "../../../store/transaction/operations/chunks.ts"
import type { StoredExit } from "../../../workflows/storage/exits.ts"
import * as Layout from "../../../workflows/storage/layout.ts"
import { jobTypeOf, statusOf } from "../../../workflows/storage/stateMachine.ts"
import { formatCount } from "../display/format.ts"
import type { Display, ReadOptions } from "../display/values.ts"
import type { ListOptions } from "../operation/listOptions.ts"
import { adaptively, collect } from "../operation/scan.ts"
import { mayShowKeys } from "../shared/workflowLookup.ts"
import * as List from "./list.ts"
import { type ExitRow, readStored, type SizedEntry, toExitRow, toSizedEntry } from "./steps.ts"

/** The most children that one page of the list examines, and that are counted by default. */
export const MAX_EXAMINED_CHILDREN = 10_000

/** A link has a copy of the child's result, which can be large. */
const LINKS_PER_TRANSACTION = 250

/**
 * A child, as returned by `Admin.workflows.children`.
 *
 * @stability unstable
 */
export interface ChildRow extends Omit<List.ExecutionRow, "startedAt"> {
  /** `undefined` if the child has been removed. */
  readonly startedAt: DateTime.Utc | undefined
  /** Whether the child no longer exists. Its status is then the result that the parent has received, and its key is lost. */
  readonly isRemoved: boolean
  /** The cause with which the child has failed or was stopped. */
  readonly failure: ExitRow | undefined
}

/**
 * The options of `Admin.workflows.children`. `limit` is from 1 to 1,000 and defaults to 100.
 *
 * @stability unstable
 */
export interface ChildListOptions extends ListOptions, ReadOptions {
  readonly status?: List.ExecutionStatus | undefined
}

/**
 * The numbers of an execution's children, as returned by `Admin.workflows.countChildren`.
 *
 * @stability unstable
 */
export interface ChildCounts {
  readonly total: number
  readonly counts: Readonly<Record<List.ExecutionStatus, number>>
  /** Whether the count has stopped at its `limit`, so that each number can be higher. */
  readonly isAtLeast: boolean
}

interface Child {
  readonly address: Layout.Address
  readonly status: List.ExecutionStatus
  /** The child's entry in the parent's history. It has the child's exit once the parent has received that. */
  readonly link: SizedEntry
}

/** A success is final, so it needs no read. A failed child may have been retried since the parent has received its exit. */
const readChild = (tx: Attempt, address: Layout.Address, link: SizedEntry): Effect.Effect<ReadonlyArray<Child>> => {
  const exit = link.entry?.value as StoredExit | undefined
  if (exit?._tag === "Success") return Effect.succeed([{ address, status: "succeeded", link }])
  return Effect.map(Layout.peekState(tx, address), (state) => {
    const status = state?.status ?? (Array.isArray(exit?.cause) ? statusOf(exit) : undefined)
    return status === undefined ? [] : [{ address, status, link }]
  })
}

/** Reads the children of up to `limit` links, in the order of their workflows and ids. */
const readChildren = Effect.fnUntraced(function*(parent: Layout.Address, limit: number, cursor: string | undefined) {
  const tx = yield* CurrentAttempt
  const prefix = Layout.keyOf(tx, parent, "history", ["child"])
  const [links] = yield* allReads([
    Chunks.page(tx, prefix, { limit, cursor }, (link) => link),
    List.requireExecution(tx, parent, "snapshot")
  ])
  const children = yield* allReads(links.items.map((link) => {
    const [workflow = "", id = ""] = unpackOrEmpty(Chunks.keyOf(link), prefix).map(String)
    return readChild(tx, { workflow, id }, toSizedEntry(link))
  }))
  return { links: links.items, prefix, children, cursor: links.cursor }
})

const readRow = Effect.fnUntraced(function*(tx: Attempt, { address, link, status }: Child, display: Display) {
  const reader = { ...display, tx, address }
  const hasFailed = status === "failed" || status === "stopped"
  const [state, showsKey, manifest, result] = yield* allReads([
    Layout.peekState(tx, address),
    mayShowKeys(tx, address.workflow),
    readJobManifest(tx, jobTypeOf(address.workflow)),
    hasFailed ? readStored(reader, "result") : Effect.undefined
  ])
  const cause = state === undefined && hasFailed ? link : result
  const row = state === undefined
    ? {
      ...address,
      idempotencyKey: undefined,
      status,
      startedAt: undefined,
      updatedAt: toDateTime(link.entry?.at ?? 0),
      isInterrupting: false
    }
    : List.toExecutionRow(address, state, showsKey)
  return { ...row, isRemoved: state === undefined, failure: cause && toExitRow(reader, cause, manifest) } as ChildRow
})

interface ListInput extends Layout.Address, Display {
  readonly status: List.ExecutionStatus | undefined
  readonly limit: number
  readonly cursor: string | undefined
}

export const listChildren = ({ cursor, full, id, limit, status, values, workflow }: ListInput) => {
  const readPage = Effect.fnUntraced(function*(wanted: number, from: string | undefined, scanLimit: number) {
    const tx = yield* CurrentAttempt
    // A filter reads ahead, and the page then ends after the link of its last match.
    const page = yield* readChildren({ workflow, id }, status === undefined ? wanted : scanLimit, from)
    const matches = page.children.flatMap(([child], index) =>
      child !== undefined && (status ?? child.status) === child.status ? [{ child, index }] : []
    )
    const scanned = matches[wanted]?.index ?? page.links.length
    return {
      items: yield* allReads(matches.slice(0, wanted).map(({ child }) => readRow(tx, child, { values, full }))),
      scanned,
      cursor: scanned < page.links.length ? Cursor.encode(page.links[scanned]!.keys[0]!, page.prefix) : page.cursor
    }
  })
  return collect(adaptively(LINKS_PER_TRANSACTION, readPage), { cursor, limit, scanLimit: MAX_EXAMINED_CHILDREN })
}

export const countChildren = ({ id, limit, workflow }: Layout.Address & { readonly limit: number }) => {
  const readPage = (size: number, from: string | undefined) =>
    Effect.map(
      readChildren({ workflow, id }, size, from),
      ({ children, cursor }) => ({ items: children.map(([child]) => child?.status), cursor })
    )
  return Effect.map(
    collect(adaptively(LINKS_PER_TRANSACTION, readPage), { limit }),
    ({ cursor, items }): ChildCounts => {
      const counts = Record.fromIterableWith(Layout.STATUSES, (status) => [status, 0]) as Record<
        List.ExecutionStatus,
        number
      >
      const statuses = items.filter((status) => status !== undefined)
      for (const status of statuses) counts[status]++
      return { total: statuses.length, counts, isAtLeast: cursor !== undefined }
    }
  )
}

/** Returns a text such as `4,000: 3,963 succeeded, 37 failed`. */
export const formatChildCounts = ({ counts, isAtLeast, total }: ChildCounts): string => {
  const format = (count: number) => formatCount({ count, isAtLeast })
  const parts = Layout.STATUSES.filter((status) => counts[status] > 0).map((status) =>
    `${format(counts[status])} ${status}`
  )
  return `${format(total)}: ${parts.join(", ")}`
}
