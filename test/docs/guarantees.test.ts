/** Checks that each guarantee names a test that exists. */
import { posix } from "node:path"
import { assert, describe, it } from "vitest"
import { read, tests } from "./documents.ts"

const PAGE = "docs/reference/guarantees.md"

/** A template with less fixed text, such as `${store}: ${title}`, would match titles that no test has. */
const MIN_FIXED_CHARS = 20

/** Returns a pattern for each title in a test file. A placeholder matches any text, and a last part in parentheses is optional. */
const titlePatterns = (code: string): ReadonlyArray<RegExp> =>
  Array.from(code.matchAll(/(?<!\b(?:describe|skip|todo))\(\s*(["`])(.+?)\1,/g), ([, , title]) => title!)
    .map((title) => title.replace(/ \([^()]*\$\{.*$/, "").split(/\$\{.*?\}|%s/))
    .filter((parts) => parts.join("").length >= MIN_FIXED_CHARS)
    .map((parts) => new RegExp(`^${parts.map((part) => part.replace(/[^\w ]/g, "\\$&")).join(".+")}$`))

const hasTest = (code: string, title: string): boolean => titlePatterns(code).some((pattern) => pattern.test(title))

/** Each guarantee is a section of the third level. The headings of the second level only group them. */
const sections = read(PAGE).split(/^(?=#{2,} )/m).filter((section) => section.startsWith("### "))
  .map((section) => section.slice("### ".length))

/** The collapsed list with which a guarantee ends. */
const TEST_LIST = /^<details>\n<summary>Tests<\/summary>\n\n((?:- .+\n)+)\n<\/details>$/gm

const testListOf = (section: string): string => Array.from(section.matchAll(TEST_LIST), ([, list]) => list).join("")

describe("guarantees", () => {
  it("the page has the seven guarantees of the source design", () => {
    assert.deepStrictEqual(sections.flatMap((section) => /^\d(?=\.)/.exec(section) ?? []), [..."1234567"])
  })

  for (const section of sections) {
    it(`the guarantee "${section.split("\n", 1)[0]}" links to tests that exist, by their titles`, () => {
      const links = [...testListOf(section).matchAll(/\[([^\]]+)\]\(([^)]+)\)/g)]
      assert.isNotEmpty(links)
      for (const [, title, target] of links) {
        const file = posix.join(posix.dirname(PAGE), target!)
        assert.isTrue(file.endsWith(".test.ts") && tests.includes(file), `${file} is not a test file`)
        assert.isTrue(hasTest(read(file), title!), `${file} has no test "${title}"`)
      }
    })
  }

  it("the page links to tests only in the lists that are checked", () => {
    const countLinks = (text: string) => text.split(".test.ts)").length - 1
    assert.strictEqual(countLinks(sections.map(testListOf).join("")), countLinks(read(PAGE)))
  })

  it("each case in the table of payment keys has a test", () => {
    const section = sections.find((text) => text.startsWith("When a payment's key changes"))!
    const cases = section.match(/(?<=^\| )\d+(?= \|)/gm)
    assert.isNotNull(cases)
    assert.deepStrictEqual(testListOf(section).match(/(?<=^- Case )\d+(?=: \[)/gm), cases)
  })

  it("a title matches only a whole title of a test that runs", () => {
    const code = [
      "describe(\"a group of tests about refunds\", () => {",
      "it.skip(\"a refund is paid only once\", run)",
      "it(`${store}: ${title}`, run)",
      "it(`a charge over ${transport} is paid once (seed ${seed})`, run)"
    ].join("\n")
    assert.isTrue(hasTest(code, "a charge over HTTP is paid once"))
    const others = [
      "a charge over HTTP is paid",
      "a group of tests about refunds",
      "a refund is paid only once",
      "a: b"
    ]
    assert.deepStrictEqual(others.filter((title) => hasTest(code, title)), [])
  })
})
