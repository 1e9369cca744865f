// Quotes signatures from the sources. TypeDoc's own rendering spreads one generic signature over several screens.
import ts from "typescript"

/** Returns the text of `node` from `start` to `end`, as a user of the package would write it. */
const quote = (node, start = node.getStart(), end = node.end) => {
  const { text } = node.getSourceFile()
  const indentation = /^ */.exec(text.slice(text.lastIndexOf("\n", node.getStart()) + 1))[0]
  let result = text.slice(start, end).replaceAll(`\n${indentation}`, "\n")
  for (const [, alias, path] of text.matchAll(/^import (?:type )?\* as (\w+) from "(\..*)"/gm)) {
    const publicName = /(?:^|\/)([A-Z]\w*)\.ts$/.exec(path)?.[1]
    result = result.replace(new RegExp(`(?<![\\w.])${alias}\\.(?=\\w)`, "g"), publicName ? `${publicName}.` : "")
  }
  return result.replace(/^export (?:declare )?/, "").replace(/[;,]?\s*$/, "")
}

const variableSignature = (node, name, checker) => {
  const { initializer, type } = node
  if (type !== undefined) return `const ${name}${quote(node, node.name.end, type.end)}`
  if (ts.isArrowFunction(initializer) && initializer.type !== undefined) {
    return `function ${name}${quote(node, initializer.getStart(), initializer.type.end)}`
  }
  return `const ${name}: ${checker.typeToString(checker.getTypeAtLocation(node))}`
}

/** Returns the signature of a declaration. It omits the object type of members that are documented separately. */
export const signatureOf = (node, { checker, hasMembers, name }) => {
  const omitMembers = (text) => hasMembers ? text.replace(/\{\n[\s\S]*\n\}/, "{ /* see below */ }") : text
  if (ts.isVariableDeclaration(node)) return omitMembers(variableSignature(node, name, checker))
  if (ts.isInterfaceDeclaration(node) && !hasMembers) return quote(node)
  if (ts.isClassDeclaration(node) || ts.isInterfaceDeclaration(node)) {
    return quote(node, node.getStart(), node.members.pos - 1)
  }
  return quote(node, node.getStart(), node.body?.getStart())
}

/** Returns the declarations of the types that the signature of `node` names, other than its base types. */
export const referencedNodes = (node, { checker, hasMembers }) => {
  const found = new Set()
  const visit = (child) => {
    const isOmitted = ts.isBlock(child) || ts.isClassElement(child) || (hasMembers && ts.isTypeElement(child))
    const isValue = child === child.parent.body ||
      (child === child.parent.initializer && child.parent.type !== undefined)
    if (isOmitted || isValue) return
    const symbol = ts.isTypeReferenceNode(child) ? checker.getSymbolAtLocation(child.typeName) : undefined
    const target = symbol?.flags & ts.SymbolFlags.Alias ? checker.getAliasedSymbol(symbol) : symbol
    const declaration = target?.declarations?.find((candidate) => !ts.isVariableDeclaration(candidate))
    if (declaration !== undefined && declaration !== node) found.add(declaration)
    ts.forEachChild(child, visit)
  }
  ts.forEachChild(node, visit)
  return [...found]
}
