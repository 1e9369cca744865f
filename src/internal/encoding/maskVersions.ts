/**
 * The rule for values that outlive the schema that wrote them: a part that a later version redacts is hidden in the
 * values of every earlier version (decision 0065).
 *
 * `union` is not enough for that, because an old value need not match the alternative that has the secret. A version can
 * wrap the field in an `Option`, add or change a tag, or rename the field in its migration. An alternative or a field
 * that has no counterpart in the other version is therefore assumed to have become that version's new secret.
 */
import { memoize } from "effect/Function"
import { child, type Container, isContainer, type Mask, SECRET, union, UNKNOWN } from "./redactionMask.ts"

/** Returns the mask of the values stored with `version`, from 1. `masks` has one mask per version, oldest first. */
export const maskOfVersion = (masks: ReadonlyArray<Mask>, version: number): Mask =>
  masks.slice(version).reduce((own, later) => makeRestrict(true)(own, later), masks[version - 1] ?? UNKNOWN)

/**
 * Combines the masks that two deploys have for the same schema. An old process can publish its mask after a new one, so
 * the result does not depend on the order. Without a version there is no migration that could rename a field.
 */
export const mergeMasks = (a: Mask, b: Mask): Mask => {
  const restrict = makeRestrict(false)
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

/** Returns whether `others` have a secret that is not an entry of `own`, so that a migration may move an entry there. */
const hasNewSecret = (own: Container, others: ReadonlyArray<Container>): boolean =>
  others.some(({ entries, rest }) =>
    hasSecret(rest()) && !hasSecret(own.rest()) ||
    [...entries].some(([name, mask]) =>
      hasSecret(mask()) && !hasSecret(child([own], name)) && !(own.entries.has(name) && mask().includes("secret"))
    )
  )

/** Returns a function that removes from the mask `own` whatever the mask `other` may redact. */
const makeRestrict = (mayRename: boolean) => {
  // Equal inputs must yield the same container, or the mask of a recursive schema would have no end.
  const ids = new Map<Container, number>()
  const idOf = (container: Container) => ids.get(container) ?? ids.set(container, ids.size).size - 1
  const results = new Map<string, Container>()

  const restrictContainer = (own: Container, others: ReadonlyArray<Container>): Container => {
    const key = [own, ...others].map(idOf).join()
    if (results.has(key)) return results.get(key)!
    const restrictEntry = (name: string) => {
      const other = child(others, name)
      const isRenamed = mayRename && other.length === 0 && hasNewSecret(own, others)
      return isRenamed ? SECRET : restrict(child([own], name), other)
    }
    const names = [own, ...others].flatMap(({ entries }) => [...entries.keys()])
    const result: Container = {
      ...own,
      entries: new Map(names.map((name) => [name, () => restrictEntry(name)])),
      rest: () => restrict(own.rest(), union(...others.map(({ rest }) => rest())))
    }
    results.set(key, result)
    return result
  }

  const restrict = (own: Mask, other: Mask): Mask => {
    if (own.includes("secret") || other.includes("secret")) return SECRET
    if (!hasSecret(other)) return own
    const shapes = new Set(own.map(shapeOf))
    const replacements = other.filter((alternative) => !shapes.has(shapeOf(alternative)) && hasSecret([alternative]))
    return own.flatMap((alternative): Mask => {
      const same = other.filter((candidate) => shapeOf(candidate) === shapeOf(alternative))
      const counterparts = (same.length > 0 ? same : replacements).filter(isContainer)
      if (counterparts.length === 0) return [alternative]
      // A mask hides what it does not describe, so an alternative whose parts cannot be paired is left out.
      return isContainer(alternative) && counterparts.every(({ isArray }) => isArray === alternative.isArray)
        ? [restrictContainer(alternative, counterparts)]
        : UNKNOWN
    })
  }
  return restrict
}
