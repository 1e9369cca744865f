// Renders Mermaid blocks to SVG files during the build, so a syntax error fails the build and readers load no script.
import { initialize, render } from "mermaid"
import { createHash } from "node:crypto"
import { mkdirSync, writeFileSync } from "node:fs"
import { join } from "node:path"
import { pagesFolder } from "./project.mjs"

const THEMES = { light: "neutral", dark: "dark" }
/** A diagram shrinks to fit the page, down to half its size or this width. On a narrower screen it scrolls. */
const MINIMUM_WIDTH = 600

const renderDiagram = async (code) => {
  const id = createHash("sha256").update(code).digest("hex").slice(0, 12)
  const description = /^\s*accTitle: *(.+)$/m.exec(code)?.[1].replaceAll("\"", "&quot;") ?? "Diagram"
  const folder = join(pagesFolder, "public", "diagrams")
  mkdirSync(folder, { recursive: true })
  const images = []
  for (const [mode, theme] of Object.entries(THEMES)) {
    initialize({ theme })
    const { svg } = await render(`diagram-${id}`, code)
    const [width, height] = /viewBox="([^"]+)"/.exec(svg)[1].split(" ").slice(2).map(Math.ceil)
    writeFileSync(join(folder, `${id}-${mode}.svg`), svg)
    images.push(
      `<img class="${mode}" src="/diagrams/${id}-${mode}.svg" alt="${description}" width="${width}" height="${height}"` +
        ` style="min-width: ${Math.min(Math.floor(width / 2), MINIMUM_WIDTH)}px">`
    )
  }
  return `<div class="diagram" tabindex="0">${images.join("")}</div>\n`
}

/** Replaces the Mermaid blocks in the text of `file` with images. */
export const withDiagrams = async (file, text) => {
  let result = text
  for (const [block, code] of text.matchAll(/^```mermaid\n([\s\S]*?)^```$/gm)) {
    const html = await renderDiagram(code).catch((cause) => {
      throw new Error(`${file} has an invalid Mermaid diagram: ${cause.message}`)
    })
    result = result.replace(block, () => html)
  }
  return result
}
