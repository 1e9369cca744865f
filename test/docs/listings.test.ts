/** The formatter wraps the TypeScript of the user's pages, but neither its comments nor other languages. */
import { assert, it } from "vitest"
import { markdown, markdownBlocks, read } from "./documents.ts"

const { lineWidth } = JSON.parse(read(".dprint.json")).markdown as { readonly lineWidth: number }
const USER_PAGE = /^(?:README|docs\/(?:guides|how-to|operations|reference)\/.+)\.md$/
const pages = markdown.filter((file) => USER_PAGE.test(file))

it("every listing of the user's pages fits the site's column", () => {
  const tooWide = pages.flatMap(markdownBlocks).filter(({ code, language }) =>
    language !== "mermaid" && code.split("\n").some((line) => line.length > lineWidth)
  )
  assert.isNotEmpty(pages)
  assert.deepStrictEqual(tooWide.map(({ location }) => location), [])
})

it("no section of the user's pages begins with a listing", () => {
  const withoutCode = (file: string) => read(file).replaceAll(/^( *)```\w.*\n[\s\S]*?^\1```$/gm, "```")
  const headings = pages.flatMap((file) =>
    [...withoutCode(file).matchAll(/^(#+ .+)\n+(?:<!--.*-->\n+)?```/gm)].map(([, heading]) => `${file}: ${heading}`)
  )
  assert.deepStrictEqual(headings, [])
})
