/** Generates distinct names that are as close to each other as possible, as packed bytes and as text. */
import { Tuple } from "effect-dgen"
import type { SeededRandom } from "../../src/internal/backend/memory/simulation/random.ts"

const pick = <A>(random: SeededRandom, items: ReadonlyArray<A>): A => items[random.between(0, items.length - 1)]!

const shuffled = <A>(random: SeededRandom, items: ReadonlyArray<A>): Array<A> =>
  items.map((item) => ({ item, rank: random.next() })).sort((a, b) => a.rank - b.rank).map(({ item }) => item)

const FRAGMENTS = ["a", "org", "1", "\0", "\u00ff", "\u00e9", "/", " ", "\"", "'", "\\", "%", "__proto__", "\u{1f600}"]

const string = (random: SeededRandom): string =>
  Array.from({ length: random.between(1, 3) }, () => pick(random, FRAGMENTS)).join("")

const element = (random: SeededRandom, depth = 0): Tuple.Element =>
  pick<() => Tuple.Element>(random, [
    () => string(random),
    () => pick(random, [null, true, 0, 1, 255, -1, 0.5, 2n ** 64n]),
    () => Uint8Array.from({ length: random.between(0, 2) }, () => pick(random, [0, 1, 255])),
    () => Array.from({ length: depth < 2 ? random.between(0, 2) : 0 }, () => element(random, depth + 1))
  ])()

/** Returns all of `always` and three of `sometimes`, in random order and without duplicates. */
const family = <A extends Tuple.Element>(
  random: SeededRandom,
  always: ReadonlyArray<A>,
  sometimes: ReadonlyArray<A>
): Array<A> => {
  const names = [...always, ...shuffled(random, sometimes).slice(0, 3)]
  return shuffled(random, [...new Map(names.map((name) => [identity(name), name])).values()])
}

/** Returns a string that is equal for two names if and only if they are the same name. */
export const identity = (name: Tuple.Element): string => Buffer.from(Tuple.pack([name])).toString("hex")

/** Generates similar non-empty strings. */
export const strings = (random: SeededRandom): Array<string> => {
  const base = string(random)
  const suffixes = ["\0\0", "\0\u00ff", "\u0001", "\u00ff", " ", "/", "\u0301", "\ufffd"]
  const others = [`\ufeff${base}`, `\0${base}`, base.toUpperCase(), base.normalize("NFD")]
  // Many bases have no other case or Unicode normalization, so every family gets three names that differ only in these.
  const accented = ["\u00e9", "e\u0301", "\u00c9"].map((letter) => base + letter)
  return family(random, [base, `${base}\0`, ...accented], [...suffixes.map((suffix) => base + suffix), ...others])
}

/** Generates similar tuple elements of any type. */
export const elements = (random: SeededRandom): Array<Tuple.Element> => {
  const [text, base] = [string(random), element(random)]
  const bytes = new TextEncoder().encode(text)
  return family<Tuple.Element>(
    random,
    [text, `${text}\0`, [base], [base, null], bytes, Uint8Array.of(...bytes, 0)],
    [base, [[base]], [[base, null]], [], [null], null, "", 1, "1", new Tuple.Double(1), 0, new Tuple.Double(-0)]
  )
}

/** Generates similar non-empty tuples. Two of them differ only beyond the length at which messages truncate a tuid. */
export const tuples = (random: SeededRandom): Array<Tuple.Tuple> => {
  const [first, text, long] = [element(random), string(random), "x".repeat(600)]
  return family<Tuple.Tuple>(
    random,
    [[first], [first, null], [first, text], [first, `${text}\0`], [long, 1], [long, "1"]],
    [[first, null, null], [[first]], [[first, null]], [[first], null], [first, []], [first, [null]], [first, ""]]
  )
}
