/** Checks that each guarantee names a test that exists. */
import { posix } from "node:path"
import { assert, describe, it } from "vitest"
import { read, tests } from "./documents.ts"

const GUARANTEES = "docs/reference/guarantees.md"
const TEST_LISTS = "docs/internals/guarantee-tests.md"
const PAYMENTS = "docs/how-to/payments.md"

/** The heading of the table in `PAYMENTS`, and of its tests in `TEST_LISTS`. */
const PAYMENT_KEYS = "When a payment's key changes"

/** A template with less fixed text, such as `${store}: ${title}`, would match titles that no test has. */
const MIN_FIXED_CHARS = 20

/** Returns a pattern for each title in a test file. A placeholder matches any text, and a last part in parentheses is optional. */
const titlePatterns = (code: string): ReadonlyArray<RegExp> =>
  Array.from(code.matchAll(/(?<!\b(?:describe|skip|todo))\(\s*(["`])(.+?)\1,/g), ([, , title]) => title!)
    .map((title) => title.replace(/ \([^()]*\$\{.*$/, "").split(/\$\{.*?\}|%s/))
    .filter((parts) => parts.join("").length >= MIN_FIXED_CHARS)
    .map((parts) => new RegExp(`^${parts.map((part) => RegExp.escape(part)).join(".+")}$`))

const hasTest = (code: string, title: string): boolean => titlePatterns(code).some((pattern) => pattern.test(title))

/** Each guarantee is a section of the third level. The headings of the second level only group them. */
const sectionsOf = (page: string): ReadonlyArray<string> =>
  read(page).split(/^(?=#{2,} )/m).filter((section) => section.startsWith("### "))
    .map((section) => section.slice("### ".length))

const headingOf = (section: string): string => section.split("\n", 1)[0]!

const guarantees = sectionsOf(GUARANTEES).map(headingOf)
const testLists = sectionsOf(TEST_LISTS)

describe("guarantees", () => {
  it("the page has the seven guarantees of the source design", () => {
    assert.deepStrictEqual(guarantees.flatMap((heading) => /^\d(?=\.)/.exec(heading) ?? []), [..."1234567"])
  })

  it("each guarantee has a list of tests", () => {
    assert.deepStrictEqual(testLists.map(headingOf), [...guarantees, PAYMENT_KEYS])
  })

  for (const list of testLists) {
    it(`the guarantee "${headingOf(list)}" links to tests that exist, by their titles`, () => {
      const links = [...list.matchAll(/\[([^\]]+)\]\(([^)]+)\)/g)]
      assert.isNotEmpty(links)
      for (const [, title, target] of links) {
        const file = posix.join(posix.dirname(TEST_LISTS), target!)
        assert.isTrue(file.endsWith(".test.ts") && tests.includes(file), `${file} is not a test file`)
        assert.isTrue(hasTest(read(file), title!), `${file} has no test "${title}"`)
      }
    })
  }

  it("the two pages link to tests only in the lists that are checked", () => {
    const countLinks = (text: string) => text.split(".test.ts)").length - 1
    assert.strictEqual(countLinks(testLists.join("")), countLinks(read(TEST_LISTS) + read(GUARANTEES)))
  })

  it("each case in the table of payment keys has a test", () => {
    const section = read(PAYMENTS).split(/^#{2,} /m).find((text) => headingOf(text) === PAYMENT_KEYS)!
    const cases = section.match(/(?<=^\| )\d+(?= \|)/gm)
    assert.isNotNull(cases)
    assert.deepStrictEqual(testLists.at(-1)!.match(/(?<=^- Case )\d+(?=: \[)/gm), cases)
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
