/**
 * Keeps tools from showing a secret in a value that an earlier version of its schema has stored (decision 65). If
 * version 2 makes `token` a `Redacted`, the `token` of a state of version 1 must be hidden too.
 *
 * A _mask_ lists the parts of a value that may be shown (`mask.ts`). For each position it has _alternatives_, such as
 * the members of a union. An alternative is a scalar, "secret", or a _container_: an object or an array with masks
 * inside. This module narrows an old mask by each later one. It cannot simply compare them field by field, for two
 * reasons:
 *
 * - The later version may have wrapped `token` in an `Option`, or changed a tag, so that the old value matches none of
 *   its alternatives. The old alternative is then assumed to have become one of those that contain a secret.
 * - A migration is a function, so it can move any part into a secret of its own or a later version. If there is such a
 *   secret, a part is shown only if the migration's version still describes it in the same place.
 */
import { memoize } from "effect/Function"
import { child, type Container, isContainer, type Mask, SECRET, union, UNKNOWN } from "./mask.ts"

/** Returns the mask of the values stored with `version`, from 1. `masks` has one mask per version, oldest first. */
export const maskOfVersion = (masks: ReadonlyArray<Mask>, version: number): Mask => {
  const laterMasks = masks.slice(version)
  let mask = masks[version - 1] ?? UNKNOWN
  for (const [index, later] of laterMasks.entries()) {
    const restrict = makeRestrict({ mayMoveIntoSecret: laterMasks.slice(index).some(hasSecret) })
    mask = restrict(mask, later)
  }
  return mask
}

/**
 * Combines the masks that two deploys have for the same schema. An old process can publish its mask after a new one, so
 * the result does not depend on the order. Without a version there is no migration that could move a field.
 */
export const mergeMasks = (a: Mask, b: Mask): Mask => {
  const restrict = makeRestrict({ mayMoveIntoSecret: false })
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
 * Returns a function that removes from the mask `own` whatever the mask `other` may redact. With `mayMoveIntoSecret`,
 * it also removes whatever `other` does not describe. The empty mask `UNKNOWN` hides a whole position.
 */
const makeRestrict = ({ mayMoveIntoSecret }: { readonly mayMoveIntoSecret: boolean }) => {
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
    if (!mayMoveIntoSecret && !hasSecret(other)) return own
    return union(...own.map((alternative): Mask => {
      const sameShape = other.filter((candidate) => shapeOf(candidate) === shapeOf(alternative))
      // What this alternative may have become in `other`. Its parts are compared with those of the containers.
      const candidates = sameShape.length > 0
        ? sameShape
        : other.filter((candidate) => mayMoveIntoSecret || hasSecret([candidate]))
      const otherContainers = candidates.filter(isContainer)
      // A migration has replaced the alternative. Its parts can be paired only if there is one possible replacement.
      if (mayMoveIntoSecret && sameShape.length === 0 && otherContainers.length !== 1) return UNKNOWN
      if (otherContainers.length === 0) return [alternative]
      if (isContainer(alternative) && otherContainers.every(({ isArray }) => isArray === alternative.isArray)) {
        return [restrictContainer(alternative, otherContainers)]
      }
      if (mayMoveIntoSecret) return UNKNOWN
      // A mask hides what it does not describe, so an alternative whose parts cannot be paired is left out. A secret
      // takes its place in the stored mask, or a rollback to the older deploy would make the alternative visible again.
      return hasSecret(own) ? SECRET : otherContainers
    }))
  }
  return restrict
}
