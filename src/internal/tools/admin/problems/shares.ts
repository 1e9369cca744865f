/**
 * Limits a list of problems, so that no kind hides another. With one limit for the whole list, thirty servers without a host
 * would displace the one whose queue a crashing message blocks. So each kind has a *share* of its own in each definition, job type
 * and workflow, and the problems that exceed their share are counted.
 */
import { sumAll } from "effect/Number"
import type { Count } from "../operation/counts.ts"
import { formatSubject, type Subject } from "../shared/problem.ts"

/** What a share needs to know of a problem. */
interface Shared {
  readonly _tag: string
  readonly subject: Subject
}

/**
 * How many problems of one kind a search has found, including those that it does not return. If `isAtLeast` is true, the search
 * has ended early, and there may be more.
 *
 * @stability unstable
 */
export interface ProblemTotal<out Tag extends string = string> extends Count {
  readonly _tag: Tag
  /** The definition, job type or workflow that contains the subjects. Absent if the subjects are themselves such, or the store. */
  readonly owner?: Subject
  /** How many of `count` the limit has left out. */
  readonly omitted: number
}

/** The result of a search, or of a part of it. */
export interface ProblemList<P extends Shared> {
  readonly items: ReadonlyArray<P>
  readonly totals: ReadonlyArray<ProblemTotal<P["_tag"]>>
  readonly hasEndedEarly: boolean
}

const ownerOf = (subject: Subject): Subject | undefined => {
  switch (subject._tag) {
    case "Server":
    case "Index":
    case "Projection":
      return { _tag: "Definition", definition: subject.definition }
    case "Job":
    case "Schedule":
      return { _tag: "JobType", type: subject.type }
    case "Execution":
      return { _tag: "Workflow", workflow: subject.workflow }
    default:
      return undefined
  }
}

const keyOf = (tag: string, owner: Subject | undefined): string => `${tag} ${owner ? formatSubject(owner) : ""}`

interface Share<Tag> {
  readonly _tag: Tag
  readonly owner: Subject | undefined
  count: number
  kept: number
  /** How many of the kept problems are the first of their subject. */
  keptCauses: number
}

export class Shares<P extends Shared> {
  readonly #limit: number
  readonly #items: Array<P> = []
  readonly #shares = new Map<string, Share<P["_tag"]>>()

  constructor(limit: number) {
    this.#limit = limit
  }

  /**
   * Adds the problems of one subject, the cause first. They explain each other, so all are kept if one has room in its share.
   * Only causes take room from a cause. Otherwise the old messages of crashing servers would hide a server that is merely slow.
   */
  add(problems: ReadonlyArray<P>): void {
    const shares = problems.map((problem) => this.#shareOf(problem))
    const hasRoom = shares.some(({ kept, keptCauses }, index) => (index === 0 ? keptCauses : kept) < this.#limit)
    for (const share of shares) share.count++
    if (!hasRoom) return
    this.#items.push(...problems)
    for (const share of shares) share.kept++
    shares[0]!.keptCauses++
  }

  /** `unfinished` has the kinds for which the search has ended early. */
  toList(unfinished: "all" | ReadonlyArray<string>): ProblemList<P> {
    const totals = Array.from(this.#shares.values(), ({ _tag, count, kept, owner }) => ({
      _tag,
      ...owner && { owner },
      count,
      omitted: count - kept,
      isAtLeast: unfinished === "all" || unfinished.includes(_tag)
    }))
    return { items: this.#items, totals, hasEndedEarly: unfinished === "all" || unfinished.length > 0 }
  }

  #shareOf({ _tag, subject }: P): Share<P["_tag"]> {
    const owner = ownerOf(subject)
    const key = keyOf(_tag, owner)
    const share = this.#shares.get(key) ?? { _tag, owner, count: 0, kept: 0, keptCauses: 0 }
    this.#shares.set(key, share)
    return share
  }
}

/** Keeps the first `limit` problems of each share. */
export const takeShares = <P extends Shared>(
  problems: Iterable<P>,
  limit: number,
  hasEndedEarly = false
): ProblemList<P> => {
  const shares = new Shares<P>(limit)
  for (const problem of problems) shares.add([problem])
  return shares.toList(hasEndedEarly ? "all" : [])
}

export const concatLists = <P extends Shared>(lists: ReadonlyArray<ProblemList<P>>): ProblemList<P> => {
  const byShare = Map.groupBy(lists.flatMap(({ totals }) => totals), ({ _tag, owner }) => keyOf(_tag, owner))
  const totals = Array.from(byShare.values(), (parts) => ({
    ...parts[0]!,
    count: sumAll(parts.map(({ count }) => count)),
    omitted: sumAll(parts.map(({ omitted }) => omitted)),
    isAtLeast: parts.some(({ isAtLeast }) => isAtLeast)
  }))
  return {
    items: lists.flatMap(({ items }) => items),
    totals,
    hasEndedEarly: lists.some(({ hasEndedEarly }) => hasEndedEarly)
  }
}

/** Removes the problems that fail `isKept` from a list and from its totals. */
export const keepProblems = <P extends Shared>(
  list: ProblemList<P>,
  isKept: (problem: P) => boolean
): ProblemList<P> => {
  const removed = Map.groupBy(
    list.items.filter((problem) => !isKept(problem)),
    ({ _tag, subject }) => keyOf(_tag, ownerOf(subject))
  )
  const totals = list.totals.flatMap((total) => {
    const count = total.count - (removed.get(keyOf(total._tag, total.owner))?.length ?? 0)
    return count === 0 ? [] : [{ ...total, count }]
  })
  return { ...list, items: list.items.filter(isKept), totals }
}
