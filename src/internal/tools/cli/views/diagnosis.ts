/** The output of the commands with which an incident begins: `tenants problems`, `tenants search` and the lists of servers and processes. */
import * as Clock from "effect/Clock"
import * as Effect from "effect/Effect"
import * as Admin from "../../../../Admin.ts"
import { quoteArgument } from "../../../base/diagnostics/sanitize.ts"
import { formatCount } from "../../admin/display/format.ts"
import { CASE_SENSITIVE } from "../../admin/display/noMatches.ts"
import { formatMixedVersions } from "../../admin/display/status.ts"
import { printElement } from "../../admin/display/tupleSyntax.ts"
import { mostUrgentFirst } from "../../admin/display/urgency.ts"
import type { ListOptions } from "../../admin/operation/listOptions.ts"
import { execute, pages } from "../../admin/operation/operation.ts"
import { collect } from "../../admin/operation/scan.ts"
import type { ProblemTotal } from "../../admin/problems/shares.ts"
import { countStuckServers } from "../../admin/problems/stuckServers.ts"
import { processOperations } from "../../admin/processes/operations.ts"
import { serverOperations } from "../../admin/servers/operations.ts"
import type { Subject } from "../../admin/shared/problem.ts"
import { tenantOperations } from "../../admin/tenants/operations.ts"
import { printList, view } from "../commands/adminOperations.ts"
import { NotFound } from "../errors.ts"
import { withProgress, write, writeJson, writeJsonLines, writeLine, writeNote } from "../terminal/output.ts"
import { writeProblem } from "./problem.ts"

/** Commands take the id of an execution, but people know its key. */
const formatTitle = (subject: Subject): string =>
  Admin.formatSubject(subject) + ("idempotencyKey" in subject ? `, key ${printElement(subject.idempotencyKey)}` : "")

/** More problems than this do not fit on a screen, so their totals follow them. */
const MAX_WITHOUT_TOTALS = 5

const nameOf = ({ _tag, owner }: ProblemTotal): string => owner ? `${_tag} in ${Admin.formatSubject(owner)}` : _tag

/** Prints a line for each kind of problem, the most urgent first. */
const writeTotals = (totals: ReadonlyArray<ProblemTotal>, format: (total: ProblemTotal) => string) =>
  Effect.forEach(
    mostUrgentFirst(totals.map((total) => [total])).flat(),
    (total) => writeNote(`  ${nameOf(total)}: ${format(total)}`),
    { discard: true }
  )

const formatShare = (total: ProblemTotal): string =>
  total.omitted === 0
    ? formatCount(total)
    : `${formatCount({ count: total.count - total.omitted, isAtLeast: false })} shown, and ${
      formatCount({ ...total, count: total.omitted })
    } more`

const problems = view(
  tenantOperations.problems,
  Effect.fnUntraced(function*(input, { json }) {
    const { at, hasEndedEarly, isTruncated, items, totals } = yield* execute(tenantOperations.problems, input)
    if (json) {
      return yield* writeJsonLines([...items, { problems: items.length, isTruncated, ...isTruncated && { totals } }])
    }
    for (const found of mostUrgentFirst(Map.groupBy(items, ({ subject }) => formatTitle(subject)).values())) {
      yield* writeLine(formatTitle(found[0]!.subject))
      for (const problem of found) yield* writeProblem(problem, at.epochMilliseconds, 1)
      yield* write("\n")
    }
    if (items.length === 0) yield* writeLine("no problems found")
    else if (isTruncated || items.length > MAX_WITHOUT_TOTALS) {
      yield* Effect.andThen(writeNote("Problems by kind:"), writeTotals(totals, formatShare))
    }
    if (hasEndedEarly) yield* writeNote("The search has ended early, so there may be other problems.")
    if (isTruncated) {
      yield* writeNote("For more, raise --limit, or run `servers list --stuck --all`, which also takes --problem.")
    }
  })
)

/** The list is in the order of the tuids, so one kind of problem can fill its first page. The totals then show the others. */
const servers = view(
  serverOperations.list,
  Effect.fnUntraced(function*(input, flags) {
    const next = yield* withProgress((bar) => printList(serverOperations.list, input, flags, bar))
    const { anyElement, cursor, definition, locked, olderThan, prefix, problem, queued, startsWith, stuck } = input
    const isFirstOfAllKinds = stuck && !queued && !locked && (problem ?? cursor) === undefined
    if (next === undefined || flags.json || !isFirstOfAllKinds) return
    const totals = yield* countStuckServers({ anyElement, definition, olderThan, prefix, startsWith })
    yield* Effect.andThen(writeNote("Stuck servers by kind, for --problem:"), writeTotals(totals, formatCount))
  })
)

/** Prints the columns of each process as lines, because they are too long for a table. */
const processes = view(
  processOperations.list,
  Effect.fnUntraced(function*(input, { json, limit }) {
    const bounds = { limit, cursor: (input as ListOptions).cursor }
    const { cursor, items } = yield* collect(pages(processOperations.list, input), bounds)
    if (cursor !== undefined) yield* writeNote(`There are more processes: pass --all, or --cursor ${cursor}`)
    if (json) return yield* writeJsonLines(items)
    for (const row of items) {
      const { process, ...roles } = processOperations.list.columns(row, yield* Clock.currentTimeMillis)
      yield* writeLine(String(process))
      for (const [title, text] of Object.entries(roles).filter(([, text]) => text !== "")) {
        for (const line of String(text).split("\n")) yield* writeLine(`  ${title.padEnd(11)} ${line}`)
      }
    }
    const mixedVersions = formatMixedVersions(items)
    if (mixedVersions !== undefined) yield* writeLine(mixedVersions)
    if (items.length === 0) yield* writeLine("no process runs servers, workers or projections")
    if (items.some(({ isTruncated }) => isTruncated)) yield* writeNote("There may be more locks and leases.")
  })
)

const search = view(
  tenantOperations.search,
  Effect.fnUntraced(function*({ limit, text }, { json }) {
    const { isTruncated, items, jobLists } = yield* execute(tenantOperations.search, { limit, text })
    if (items.length === 0 && !isTruncated) {
      return yield* new NotFound({
        message: `no id of a server, job or execution, and no stored idempotency key, starts with ${
          JSON.stringify(text)
        }. ${CASE_SENSITIVE}`
      })
    }
    for (const item of items) {
      yield* json ? writeJson(item) : writeLine(formatTitle(item))
    }
    if (isTruncated) yield* writeNote("There may be more: raise --limit, or give more of the id, from its start.")
    for (const { prefix, startsWith, type } of jobLists) {
      const filter = (prefix === undefined ? "" : ` --prefix ${quoteArgument(prefix.text)}`) +
        (startsWith === undefined ? "" : ` --starts-with=${quoteArgument(startsWith)}`)
      yield* writeNote(
        `For more jobs, run \`jobs list ${quoteArgument(type.text)}${filter}\`, which also takes --state.`
      )
    }
  })
)

export const diagnosisViews = [problems, servers, processes, search]
