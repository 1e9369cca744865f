/**
 * The rule for values that outlive the schema that wrote them: a part that a later version redacts is hidden in the
 * values of every earlier version (decision 65). If version 2 makes `token` a `Redacted`, for example, tools must not
 * show the `token` of a state that version 1 has stored. A _mask_ says which parts of a value may be shown, and lists
 * the _alternatives_ for each position, such as the members of a union (`mask.ts`).
 *
 * `union` is not enough for that, because an old value need not match the alternative that has the secret. A version
 * can wrap the field in an `Option`, or add or change a tag. An alternative that the other version lacks is therefore
 * assumed to have become one of that version's alternatives with a secret.
 *
 * A migration is a function, so it can also move a part into any secret of its own or a later version. If there is such
 * a secret, a part is shown only if the migration's version still describes it in the same place.
 */
import { memoize } from "effect/Function"
import { child, type Container, isContainer, type Mask, SECRET, union, UNKNOWN } from "./mask.ts"

/** Returns the mask of the values stored with `version`, from 1. `masks` has one mask per version, oldest first. */
export const maskOfVersion = (masks: ReadonlyArray<Mask>, version: number): Mask => {
  const laterMasks = masks.slice(version)
  let mask = masks[version - 1] ?? UNKNOWN
  for (const [index, later] of laterMasks.entries()) {
    const restrict = makeRestrict({ mayMove: laterMasks.slice(index).some(hasSecret) })
    mask = restrict(mask, later)
  }
  return mask
}

/**
 * Combines the masks that two deploys have for the same schema. An old process can publish its mask after a new one, so
 * the result does not depend on the order. Without a version there is no migration that could move a field.
 */
export const mergeMasks = (a: Mask, b: Mask): Mask => {
  const restrict = makeRestrict({ mayMove: false })
  return union(restrict(a, b), restrict(b, a))
}

type Alternative = Mask[number]

/** Alternatives of the same shape match the same values. */
const shapeOf = (alternative: Alternative): string =>
  isContainer(alternative)
    ? JSON.stringify([alternative.isArray, alternative.discriminants.map((pair) => JSON.stringify(pair)).sort()])
    : alternative

/** A schema can build a new schema at each level. A search that exceeds this number of containers assumes a secret. */
const MAX_CONTAINERS = 2_000

const containerHasSecret = memoize((root: Container): boolean => {
  const found = new Set([root])
  for (const { entries, rest } of found) {
    const parts = [...entries.values(), rest].flatMap((mask) => mask())
    if (parts.includes("secret") || found.size > MAX_CONTAINERS) return true
    for (const part of parts.filter(isContainer)) found.add(part)
  }
  return false
})

/** Returns whether a mask marks any part as secret. */
const hasSecret = (mask: Mask): boolean =>
  mask.some((alternative) => isContainer(alternative) ? containerHasSecret(alternative) : alternative === "secret")

/**
 * Returns a function that removes from the mask `own` whatever the mask `other` may redact. With `mayMove`, that includes
 * whatever `other` does not describe.
 */
const makeRestrict = ({ mayMove }: { readonly mayMove: boolean }) => {
  // Equal inputs must yield the same container, or the mask of a recursive schema would have no end.
  const ids = new Map<Container, number>()
  const idOf = (container: Container) => {
    if (!ids.has(container)) ids.set(container, ids.size)
    return ids.get(container)!
  }
  const results = new Map<string, Container>()

  const restrictContainer = (own: Container, others: ReadonlyArray<Container>): Container => {
    const key = [own, ...others].map(idOf).join()
    if (results.has(key)) return results.get(key)!
    const names = [own, ...others].flatMap(({ entries }) => [...entries.keys()])
    const result: Container = {
      ...own,
      entries: new Map(names.map((name) => [name, () => restrict(child([own], name), child(others, name))])),
      rest: () => restrict(own.rest(), union(...others.map(({ rest }) => rest())))
    }
    results.set(key, result)
    return result
  }

  const restrict = (own: Mask, other: Mask): Mask => {
    if (own.includes("secret") || other.includes("secret")) return SECRET
    if (!mayMove && !hasSecret(other)) return own
    return union(...own.map((alternative): Mask => {
      const same = other.filter((candidate) => shapeOf(candidate) === shapeOf(alternative))
      const candidates = same.length > 0 ? same : other.filter((candidate) => mayMove || hasSecret([candidate]))
      const counterparts = candidates.filter(isContainer)
      // A migration has replaced the alternative. Its parts can be paired only if there is one possible replacement.
      if (mayMove && same.length === 0 && counterparts.length !== 1) return UNKNOWN
      if (counterparts.length === 0) return [alternative]
      if (isContainer(alternative) && counterparts.every(({ isArray }) => isArray === alternative.isArray)) {
        return [restrictContainer(alternative, counterparts)]
      }
      if (mayMove) return UNKNOWN
      // A mask hides what it does not describe, so an alternative whose parts cannot be paired is left out. A secret
      // takes its place in the stored mask, or a rollback to the older deploy would make the alternative visible again.
      return hasSecret(own) ? SECRET : counterparts
    }))
  }
  return restrict
}
