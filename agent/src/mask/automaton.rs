//! An Aho-Corasick automaton for streaming search.
//!
//! Besides matches, it reports how many trailing bytes could still be the start of a pattern. A
//! masking stream must buffer those bytes.

use std::collections::VecDeque;

pub(super) const ROOT: u32 = 0;

/// Number of patterns at which a lookup table for the first two bytes is worth its 256 KiB.
const TWO_BYTE_TABLE_PATTERNS_MIN: usize = if cfg!(test) { 20 } else { 500 };

#[derive(Debug)]
pub(super) struct Automaton {
    nodes: Vec<Node>,
    /// Children of the root, indexed by byte. [`ROOT`] means no child.
    first: [u32; 256],
    /// Grandchildren of the root, indexed by the first two bytes. Empty if there are fewer than
    /// [`TWO_BYTE_TABLE_PATTERNS_MIN`] patterns.
    second: Vec<[u32; 256]>,
}

/// A trie node, which represents a pattern prefix. Most nodes have one child, so children are
/// stored as a linked list.
#[derive(Debug, Default)]
struct Node {
    byte: u8,
    /// First child. The children are linked through `sibling`, and [`ROOT`] ends the list.
    child: u32,
    sibling: u32,
    /// Failure link: the node for the longest proper suffix that is also a pattern prefix.
    fail: u32,
    depth: u32,
    /// Length of the longest pattern that ends at this node, or 0 if none does.
    longest: u32,
}

impl Automaton {
    /// Builds the automaton. The patterns must not be empty strings.
    pub(super) fn new(patterns: &[Vec<u8>]) -> Self {
        let second =
            vec![[ROOT; 256]; if patterns.len() < TWO_BYTE_TABLE_PATTERNS_MIN { 0 } else { 256 }];
        let mut automaton = Self { nodes: vec![Node::default()], first: [ROOT; 256], second };
        patterns.iter().for_each(|text| automaton.insert(text));
        automaton.link();
        automaton
    }

    /// Consumes bytes until a pattern matches. Returns the number of bytes consumed and the length
    /// of the longest pattern that ends there, or `None` if the input ends without a match.
    pub(super) fn find(&self, state: &mut u32, bytes: &[u8]) -> Option<(usize, usize)> {
        let mut at = 0;
        loop {
            if *state == ROOT {
                at += bytes[at..].iter().position(|byte| self.first[*byte as usize] != ROOT)?;
            }
            *state = self.step(*state, *bytes.get(at)?);
            at += 1;
            if let longest @ 1.. = self.nodes[*state as usize].longest {
                return Some((at, longest as usize));
            }
        }
    }

    fn step(&self, mut state: u32, byte: u8) -> u32 {
        loop {
            match self.child(state, byte) {
                ROOT if state == ROOT => return ROOT,
                ROOT => state = self.nodes[state as usize].fail,
                next => return next,
            }
        }
    }

    pub(super) fn depth(&self, state: u32) -> usize {
        self.nodes[state as usize].depth as usize
    }

    fn insert(&mut self, text: &[u8]) {
        let mut at = ROOT;
        for &byte in text {
            at = match self.child(at, byte) {
                ROOT => self.add(at, byte),
                next => next,
            }
        }
        let node = &mut self.nodes[at as usize];
        node.longest = node.depth;
    }

    fn add(&mut self, at: u32, byte: u8) -> u32 {
        let new = self.nodes.len() as u32;
        let parent = &mut self.nodes[at as usize];
        let (depth, sibling) = (parent.depth + 1, std::mem::replace(&mut parent.child, new));
        if let Some(children) =
            self.second.get_mut(parent.byte as usize).filter(|_| parent.depth == 1)
        {
            children[byte as usize] = new;
        }
        self.nodes.push(Node { byte, sibling, depth, ..Node::default() });
        if at == ROOT {
            self.first[byte as usize] = new;
        }
        new
    }

    /// Computes the failure links. Breadth-first order works because a link always points to a
    /// shallower node.
    fn link(&mut self) {
        let mut queue = VecDeque::from([ROOT]);
        while let Some(at) = queue.pop_front() {
            let mut child = self.nodes[at as usize].child;
            while child != ROOT {
                let byte = self.nodes[child as usize].byte;
                let fail = match at {
                    ROOT => ROOT,
                    _ => self.step(self.nodes[at as usize].fail, byte),
                };
                let longest = self.nodes[fail as usize].longest;
                let node = &mut self.nodes[child as usize];
                node.fail = fail;
                node.longest = node.longest.max(longest);
                queue.push_back(child);
                child = node.sibling;
            }
        }
    }

    /// Returns the child of node `at` for `byte`, or [`ROOT`] if there is no such child.
    fn child(&self, at: u32, byte: u8) -> u32 {
        if at == ROOT {
            return self.first[byte as usize];
        }
        let parent = &self.nodes[at as usize];
        if let Some(children) = self.second.get(parent.byte as usize).filter(|_| parent.depth == 1)
        {
            return children[byte as usize];
        }
        let mut child = parent.child;
        while child != ROOT && self.nodes[child as usize].byte != byte {
            child = self.nodes[child as usize].sibling;
        }
        child
    }
}
