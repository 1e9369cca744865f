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

/** The text under each heading but the page's title, without the headings that only group others. */
const sections = read(PAGE).split(/^#{2,} /m).slice(1).filter((section) => section.trim().includes("\n"))

describe("guarantees", () => {
  it("the page has the seven guarantees of the source design", () => {
    assert.deepStrictEqual(sections.flatMap((section) => /^\d(?=\.)/.exec(section) ?? []), [..."1234567"])
  })

  for (const section of sections) {
    it(`the guarantee "${section.split("\n", 1)[0]}" links to tests that exist, by their titles`, () => {
      const paragraph = section.split(/^Tests?: /m)[1] ?? ""
      const links = [...paragraph.matchAll(/\[([^\]]+)\]\(([^)]+)\)/g)]
      assert.isNotEmpty(links)
      const inTable = section.matchAll(/\| \[([^\]]+)\]\(([^)]+)\) \|$/gm)
      for (const [, title, target] of [...links, ...inTable]) {
        const file = posix.join(posix.dirname(PAGE), target!)
        assert.isTrue(file.endsWith(".test.ts") && tests.includes(file), `${file} is not a test file`)
        assert.isTrue(hasTest(read(file), title!), `${file} has no test "${title}"`)
      }
    })
  }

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
