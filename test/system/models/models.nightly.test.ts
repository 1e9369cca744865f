/** Checks every Promela model in this folder. `test/README.md` describes what a model must contain. */
import * as fs from "node:fs"
import * as path from "node:path"
import { assert, describe, it, type TestContext } from "vitest"
import { readText } from "../../../scripts/portable.mjs"
import { temporaryFolder } from "../../support/temporary.ts"
import { compile, type Search, whyNoSpin } from "./spin.ts"

const SRC = path.join(import.meta.dirname, "../../../src")

/** For each violation of safety, the option that ignores the other kind, and what the verifier reports. */
const SAFETY: Record<string, { readonly args: ReadonlyArray<string>; readonly report: RegExp } | undefined> = {
  "assertion": { args: ["-E"], report: /^assertion violated(?!.*invalid array index)/ },
  "invalid end state": { args: ["-A"], report: /^invalid end state/ }
}

const distinct = (values: Iterable<string>) => [...new Set(values)].sort()

const withoutComments = (source: string) => source.replaceAll(/\/\*[\s\S]*?\*\/|\/\/.*/g, "")

const readModel = (name: string) => {
  const file = path.join(import.meta.dirname, name)
  const text = readText(file)
  const code = withoutComments(text)
  return {
    name,
    file,
    macros: distinct(code.match(/\bWITHOUT_\w+/g) ?? []),
    claims: Array.from(code.matchAll(/^ltl (\w+)/gm), (match) => match[1]!),
    variants: Array.from(
      text.matchAll(/^ \* (WITHOUT_\w+) violates ([\w ]+): \S/gm),
      (match) => ({ macro: match[1]!, property: match[2]! })
    ),
    // A list of names can wrap to the next line of its comment.
    references: Array.from(
      text.replaceAll(/\n *(\*|\/\/)/g, "").matchAll(/([\w/.]+\.ts)\b`?(?: \(([^)]*)\))?/g),
      (match) => ({ source: match[1]!, names: match[2]?.match(/[\w#]+/g) ?? [] })
    )
  }
}

const findMissing = ({ names, source }: ReturnType<typeof readModel>["references"][number]) => {
  const file = ["internal", ".", ".."].map((base) => path.join(SRC, base, source)).find((file) => fs.existsSync(file))
  if (file === undefined) return [source]
  const words = new Set(withoutComments(readText(file)).match(/[\w#]+/g))
  return names.filter((name) => !words.has(name)).map((name) => `${name} in ${source}`)
}

const models = fs.globSync("*.pml", { cwd: import.meta.dirname }).sort().map(readModel)
const folder = temporaryFolder()
const skipReason = whyNoSpin()

/** Declares a test of one search. The verbose reporter shows the size of the search. */
const check = (title: string, search: () => Promise<Search>, verify: (result: Search) => void) =>
  it(skipReason === undefined ? title : `${title}: ${skipReason}`, async ({ annotate, skip }: TestContext) => {
    skip(skipReason !== undefined)
    const result = await search()
    await annotate(`${result.states} states in ${result.seconds} s`)
    verify(result)
  })

describe("the model checker", () => {
  const file = path.join(folder, "counter.pml")
  fs.writeFileSync(file, "int n; active proctype count() { end: do :: n < 1000 -> n++ :: n < 0 -> n = 0 od }")
  let verifier: ReturnType<typeof compile> | undefined
  const search = async (...args: ReadonlyArray<string>) =>
    (await (verifier ??= compile(folder, file, { isForClaims: false })))(...args)

  check("reports a statement that never runs", search, ({ isExhaustive, output, unreached }) => {
    assert.isTrue(isExhaustive, output)
    assert.match(unreached.join(), /n = 0/)
  })

  // The verifier exits with status 0 in both cases. A hash table of 2^29 entries exceeds the memory limit.
  for (const [limit, option] of [["depth", "-m100"], ["memory", "-w29"]] as const) {
    check(
      `rejects a search that reaches its ${limit} limit`,
      () => search(option),
      ({ isExhaustive, output }) => assert.isFalse(isExhaustive, output)
    )
  }
})

describe.each(models)("$name", ({ claims, file, macros, name, references, variants }) => {
  it(`${name} names only files and functions that exist`, () => {
    assert.isNotEmpty(references.flatMap(({ names }) => names))
    assert.deepStrictEqual(references.flatMap(findMissing), [])
  })

  it(`${name} declares a variant for each safeguard and for each claim`, () => {
    assert.isNotEmpty(claims)
    assert.deepStrictEqual(variants.map(({ macro }) => macro).sort(), macros)
    assert.deepStrictEqual(
      distinct(variants.flatMap(({ property }) => property in SAFETY ? [] : property)),
      distinct(claims)
    )
  })

  check(
    `${name} is safe in every state, and runs each of its statements`,
    async () => (await compile(folder, file, { isForClaims: false }))(),
    ({ isExhaustive, output, unreached }) => {
      assert.isTrue(isExhaustive, output)
      assert.deepStrictEqual(unreached, [])
    }
  )

  let verifier: ReturnType<typeof compile> | undefined
  for (const claim of claims) {
    check(`${name} satisfies ${claim} in every fair run`, async () => {
      const search = await (verifier ??= compile(folder, file, { isForClaims: true }))
      // A claim that holds in all runs holds in the fair ones, and a search without fairness is several times smaller.
      const result = await search("-a", "-N", claim)
      return result.violation === undefined ? result : search("-a", "-f", "-N", claim)
    }, ({ isExhaustive, output }) => assert.isTrue(isExhaustive, output))
  }

  for (const { macro, property } of variants) {
    const { args, report } = SAFETY[property] ??
      { args: ["-A", "-a", "-f", "-N", property], report: /^acceptance cycle/ }
    check(
      `${name} ${macro} violates ${property}`,
      async () => (await compile(folder, file, { macro, isForClaims: !(property in SAFETY) }))(...args),
      ({ output, violation }) => assert.match(violation ?? "", report, output)
    )
  }
})
